"""The API for threads, and the checks of arguments that both APIs share."""

import inspect
import io
import math
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import datetime, timedelta, timezone

import pytest
from support import TIMEOUT, bodies, ctl, raises, wait_until

import unibus


@pytest.mark.parametrize("name", ["Bus", "Room", "Consumer", "Subscription", "State", "Watch", "Lock", "Batch"])
def test_both_apis_have_the_same_methods_and_defaults(name):
    def describe(module):
        methods = inspect.getmembers(getattr(module, name), inspect.isfunction)
        public = {method: inspect.signature(function) for method, function in methods if method[0] != "_"}
        return {
            method: [(p.name, p.kind, p.default) for p in found.parameters.values()] for method, found in public.items()
        }

    assert describe(unibus.sync) == describe(unibus) != {}


def test_threads_share_a_room_and_each_keeps_its_order(plain):
    def publish(thread):
        pending = [plain.enqueue(b"%d %d" % (thread, number)) for number in range(700)]
        return [answer.result(TIMEOUT).sequence for answer in pending]

    with ThreadPoolExecutor(8) as pool:
        sequences = list(pool.map(publish, range(8)))

    stored = {message.sequence: message.body for message in plain.messages(start="earliest", until_end=True)}
    assert len(stored) == 8 * 700
    for thread, own in enumerate(sequences):
        assert own == sorted(own)
        assert [stored[sequence] for sequence in own] == [b"%d %d" % (thread, number) for number in range(700)]


def test_a_full_window_blocks_a_thread_until_answers_come(cluster, plain):
    plain.publish(b"x")
    with ThreadPoolExecutor(1) as pool:
        with cluster.stopped():
            pending = [plain.enqueue(b"x") for _ in range(4096)]
            blocked = pool.submit(plain.enqueue, b"last")
            with pytest.raises(TimeoutError, match="may still be stored"):
                pending[0].result(0.2)
            assert not blocked.done()
            assert not pending[0].done()
        blocked.result(TIMEOUT).result(TIMEOUT)

    assert bodies(plain) == [b"x"] * 4097 + [b"last"]


def test_a_full_room_does_not_hold_up_other_rooms(plain, room):
    plain.publish(bytes(2048))
    ctl("policy", "quota", plain.subject, "--room-bytes", "1KiB")
    pending = [plain.enqueue(b"x") for _ in range(4096)]
    with ThreadPoolExecutor(1) as pool:
        blocked = pool.submit(plain.enqueue, b"last")

        room.publish(b"y")

        assert not blocked.done()
        assert not pending[0].done()
        ctl("policy", "quota", plain.subject, "--room-bytes", "none")
        blocked.result(TIMEOUT).result(TIMEOUT)


def test_a_slow_reader_holds_about_one_mebibyte_and_gets_everything(plain):
    sent = [bytes([number]) * (1 << 20) for number in range(6)]
    for body in sent:
        plain.publish(body)

    with plain.messages(start="earliest", until_end=True) as messages:
        wait_until(messages._items._frames.qsize)
        time.sleep(0.5)
        assert messages._items._frames.qsize() == 1
        assert [message.body for message in messages] == sent


def test_a_subscription_ends_when_it_is_dropped_or_closed_by_another_thread(bus, room):
    calls = bus._connection.engine._calls
    room.publish(b"a")
    for _ in room.messages(start="earliest"):
        assert len(calls) == 1
        break
    assert not calls

    with room.messages() as messages:
        threading.Timer(0.1, messages.close).start()
        assert list(messages) == []


def test_a_subscription_can_start_at_a_time(room):
    room.publish(b"old")
    time.sleep(0.05)
    room.publish(b"new")
    _, new = room.messages(start=datetime.now(timezone.utc) - timedelta(hours=1), until_end=True)
    assert [message.body for message in room.messages(start=new.time, until_end=True)] == [b"new"]


def test_an_unreadable_message_raises_from_its_body_and_iteration_continues(room):
    room.publish(b"before bob")
    assert room.add_member("bob") == 1
    room.publish(b"with bob")

    with unibus.sync.connect("bob") as bob:
        unreadable, readable = bob.messages(room.subject, start=1, until_end=True)

    with raises("FORBIDDEN") as raised:
        _ = unreadable.body
    assert raised.value is unreadable.error and raised.value.refusal == "NOT_SHARED"
    assert raised.value.refusal
    assert raised.value.remedy
    assert (readable.error, readable.body) == (None, b"with bob")


def test_an_encrypted_room_sends_nothing_into_a_plaintext_room_that_replaced_it(bus, room):
    room.publish(b"secret")
    question = next(room.messages(start="earliest"))
    room.remove()
    replacement = bus.ensure_room(room.subject, encrypted=False)

    for _ in range(3):
        with pytest.raises(unibus.Error):
            room.publish(b"secret")
    with raises("ROOM_CLOSED"):
        room.call(b"secret")
    with raises("ROOM_CLOSED"):
        room.put_file(io.BytesIO(b"secret"), name="secret")
    with raises("ROOM_CLOSED"):
        replacement.publish(b"secret", reply_to=question)
    assert bodies(replacement) == []


def test_handlers_run_in_parallel_and_their_threads_are_reused(room):
    together = threading.Barrier(3, timeout=TIMEOUT)
    threads = []

    def handle(job):
        threads.append(threading.current_thread())
        together.wait()

    for _ in range(9):
        room.publish(b"job")
    room.consumer("w").run(handle, parallel=3, until_empty=True)

    assert (len(threads), len(set(threads))) == (9, 3)


def test_a_handler_that_hangs_exits_or_does_not_run_acknowledges_nothing(room):
    release = threading.Event()
    stop = threading.Event()

    def handle(job):
        if job.body == b"hang":
            release.wait()
        elif job.body == b"exit":
            raise SystemExit
        elif job.body == b"lazy":
            return (step for step in "never")
        else:
            stop.set()

    for body in (b"hang", b"exit", b"lazy", b"last"):
        room.publish(body)
    room.consumer("w", deliveries_max=1).run(handle, timeout=3, stop=stop)
    release.set()

    dead = ctl("consumer", "dead", "list", room.subject, "w", "--json")
    assert dead.count('"sequence"') == 3
    assert "SystemExit" in dead
    assert "TypeError" in dead


def test_a_service_may_use_the_bus_and_ends_with_it(room):
    ready = threading.Event()
    with ThreadPoolExecutor(1) as pool, unibus.sync.connect() as bus:
        service = bus.ensure_room("rpc.sync", stored=False)
        log = bus.room(room.subject)
        serving = pool.submit(service.serve, lambda request: str(log.publish(request.body).sequence), ready=ready)
        assert ready.wait(TIMEOUT)
        assert service.call(b"note", timeout=60).body == b"1"

    with raises("INVALID", "connect again"):
        serving.result()
    with raises("INVALID", "connect again"):
        log.publish(b"")


def test_files_go_from_paths_to_open_files(room, tmp_path):
    for content in (b"", b"content"):
        (tmp_path / "a.txt").write_bytes(content)
        copy = io.BytesIO()
        stored = room.put_file(tmp_path / "a.txt")
        assert room.get_file(stored.sequence, copy) == unibus.File("a.txt", len(content))
        assert copy.getvalue() == content


def test_a_failed_publish_that_nobody_asks_for_is_logged_and_raised_by_close(room, caplog):
    with raises("INVALID", "close: 1 of the enqueued"), unibus.sync.connect() as bus:
        found = bus.room(room.subject)
        with raises("INVALID"):
            found.enqueue(bytes(2 << 20)).result()
        with raises("INVALID"):
            found.publish(bytes(2 << 20))
        found.enqueue(bytes(2 << 20))
        wait_until(lambda: "never retrieved" in caplog.text)
    with raises("INVALID", "close: 1 of the enqueued"):
        bus.close()


def test_a_second_close_waits_for_the_first(cluster, plain):
    bus = unibus.sync.connect()
    found = bus.room(plain.subject)
    with ThreadPoolExecutor() as threads:
        with cluster.stopped():
            pending = found.enqueue(b"in flight")
            first = threads.submit(bus.close, TIMEOUT)
            wait_until(lambda: bus._connection.engine.is_closed)
            with raises("OUTCOME_UNKNOWN", "an earlier `close`"):
                bus.close(0.1)
        bus.close(TIMEOUT)
        assert pending.done()
        first.result()
    assert bodies(plain) == [b"in flight"]


@pytest.mark.parametrize("is_seekable", [True, False])
def test_a_failed_upload_rewinds_its_source_or_forbids_a_retry(room, is_seekable):
    class Closing(io.BytesIO):
        def read(self, size):
            piece = super().read(size)
            if not piece:
                own.close()
            return piece

        def seekable(self):
            return is_seekable

    own = unibus.sync.connect()
    source = Closing(b"head content")
    source.seek(len(b"head "))
    with raises("OUTCOME_UNKNOWN") as raised:
        own.room(room.subject).put_file(source, name="data")

    assert raised.value.retry == ("same_id" if is_seekable else "never")
    assert ("the source is consumed" in raised.value.message) == (not is_seekable)
    if is_seekable:
        stored = io.BytesIO()
        room.get_file(room.put_file(source, name="data").sequence, stored)
        assert stored.getvalue() == b"content"


def test_a_download_that_fails_halfway_forbids_a_retry_with_the_same_file(plain):
    class Closing(io.BytesIO):
        def write(self, piece):
            own.close()
            return super().write(piece)

    stored = plain.put_file(io.BytesIO(bytes(3 << 20)), name="data")
    own = unibus.sync.connect()
    with raises("INVALID", "the target holds unverified bytes"):
        own.room(plain.subject).get_file(stored.sequence, Closing())


def test_until_empty_waits_for_retries_and_raises_for_a_missing_key(bus):
    deliveries = []

    def handle(job):
        deliveries.append(job.deliveries)
        if job.deliveries == 1:
            raise ValueError

    room = bus.ensure_room("retry.jobs", share_history=True)
    room.publish(b"job")
    room.consumer("one").run(handle, until_empty=True)
    bus.consumer("retry.>", "all").run(handle, until_empty=True)
    assert deliveries == [1, 2, 1, 2]

    # Bob may have the history, but nobody has shared it.
    ctl("room", "update", room.subject, "--share-history", "false", "--yes")
    room.add_member("bob")
    ctl("room", "update", room.subject, "--share-history", "true", "--yes")
    with unibus.sync.connect("bob") as bob, raises("FORBIDDEN") as raised:
        bob.consumer(room.subject, "w").run(handle, until_empty=True)
    assert (raised.value.refusal, raised.value.retry) == ("KEY_PENDING", "after_repair")


def test_a_handler_in_a_thread_chooses_its_retry_delay_under_a_rate(plain: unibus.sync.Room) -> None:
    deliveries = []

    def handle(job: unibus.Job) -> None:
        deliveries.append(job.deliveries)
        if job.deliveries == 1:
            raise unibus.RetryIn(0.01, "busy \ud800")

    plain.publish(b"job")
    plain.consumer("w", retry=3600, rate="100/s").run(handle, until_empty=True)

    assert deliveries == [1, 2]
    assert "100/s" in ctl("consumer", "list", plain.subject)


@pytest.mark.parametrize("seconds", [8 * 24 * 3600, math.inf])
def test_a_retry_delay_above_the_maximum_waits_for_the_maximum(plain: unibus.sync.Room, seconds: float) -> None:
    plain.publish(b"job")
    consumer = plain.consumer("w", retry=0.01)

    consumer.fetch(1, wait=30).retry(delay=seconds)

    assert unibus.RetryIn(seconds).seconds == 7 * 24 * 3600
    assert (len(consumer.fetch(1, wait=0.5)), consumer.backlog().waiting) == (0, 1)


@pytest.mark.parametrize("kind", ["room", "plain"])
def test_other_content_under_an_id_raises_unless_the_first_is_kept(request, kind):
    room = request.getfixturevalue(kind)
    senders = {
        "publish": room.publish,
        "enqueue": lambda body, **options: room.enqueue(body, **options).result(),
        "put_file": lambda body, **options: room.put_file(io.BytesIO(body), name="a", **options),
    }
    for id, send in senders.items():
        first = send(b"paid", id=id)
        with raises("ID_REUSED", "keep_first"):
            send(b"refunded", id=id)
        kept = send(b"refunded", id=id, keep_first=True)
        with raises("INVALID"):
            send(b"refunded", keep_first=True)

        assert (kept.sequence, kept.duplicate, kept.content) == (first.sequence, True, "different")
    assert len(list(room.messages(start="earliest", until_end=True))) == len(senders)


def test_bad_retry_delays_and_rates_are_refused(plain: unibus.sync.Room) -> None:
    for seconds in (-1, math.nan):
        with raises("INVALID", "0 or more"):
            unibus.RetryIn(seconds)
    with pytest.raises(TypeError, match="expected a number"):
        unibus.RetryIn("30")
    with pytest.raises(TypeError, match="10/s"):
        plain.consumer("w", rate=10)
    with raises("INVALID", "10/s"):
        plain.consumer("w", rate="fast").run(print, until_empty=True)


def test_a_worker_that_stops_in_an_outage_says_that_its_handler_has_run(cluster, plain):
    stop = threading.Event()

    def handle(job):
        outage.enter_context(cluster.stopped())
        stop.set()

    plain.publish(b"job")
    with unibus.sync.connect(timeout=10) as own, ExitStack() as outage:
        with raises("OUTCOME_UNKNOWN", "the handlers of 1 of its jobs have run") as raised:
            own.consumer(plain.subject, "w").run(handle, stop=stop)
        assert raised.value.happened == "unknown"


def test_a_file_arrives_whole_in_a_target_that_takes_a_part_at_a_time(room):
    class Narrow(io.BytesIO):
        def write(self, piece):
            return super().write(piece[:3])

    class Blocked(io.RawIOBase):
        def write(self, piece):
            return None

    stored = room.put_file(io.BytesIO(b"0123456789"), name="digits")
    copy = Narrow()
    room.get_file(stored.sequence, copy)
    assert copy.getvalue() == b"0123456789"
    with pytest.raises(BlockingIOError):
        room.get_file(stored.sequence, Blocked())


def test_neither_a_room_nor_an_answer_reaches_a_later_room_with_the_subject(bus, room):
    room.publish(b"question")
    question = next(room.messages(start="earliest"))
    room.remove()
    later = bus.ensure_room(room.subject)
    later.publish(b"precious")

    for call in (
        lambda: later.publish(b"answer", reply_to=question),
        lambda: room.call(b"secret"),
        lambda: room.put_file(io.BytesIO(), name="secret"),
        lambda: room.get_file(1, io.BytesIO()),
        lambda: next(room.messages(start="earliest")),
        lambda: room.consumer("w").run(print, until_empty=True),
        lambda: room.add_member("bob"),
        lambda: room.remove_member("bob"),
        room.members,
        room.remove,
    ):
        with raises("ROOM_CLOSED"):
            call()
    for _ in range(3):
        with pytest.raises(unibus.Error):
            room.publish(b"secret")
    assert bodies(later) == [b"precious"]


def test_bad_arguments_are_refused_and_change_nothing(bus, room, plain, tmp_path):
    async def handle(job):
        raise AssertionError

    plain.publish(b"elsewhere")
    elsewhere = next(plain.messages(start="earliest"))
    for call in (
        lambda: room.publish(7),
        lambda: room.publish(b"", headers={"a": 1}),
        lambda: room.publish(b"", ttl="1s"),
        lambda: room.put_file(b"content"),
        lambda: room.consumer("w").run(handle),
        lambda: room.consumer("w").run(None),
    ):
        with pytest.raises(TypeError, match="expected|pass a"):
            call()
    for call in (
        lambda: room.publish(bytes((1 << 20) + 1)),
        lambda: room.publish(b"", ttl=math.nan),
        lambda: room.publish(b"", id=7),
        lambda: room.publish(b"", reply_to=elsewhere),
        lambda: room.messages(start="first"),
        lambda: next(bus.messages("a..b")),
        lambda: room.consumer("w").run(print, parallel=0),
        lambda: room.add_member("bob", "boss"),
        lambda: room.put_file(io.BytesIO()),
        lambda: room.get_file(1, tmp_path),
        lambda: bus.close(-1),
    ):
        with raises("INVALID"):
            call()
    with pytest.raises(FileNotFoundError):
        room.put_file(tmp_path / "missing")

    assert bodies(room) == []
    assert '"w"' not in ctl("consumer", "list", room.subject, "--json")
