"""The parts of keys, locks and schedules that are Python's own. The conformance suite tests the rest."""

import asyncio
import pickle
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone

import pytest
from support import TIMEOUT, in_loop, output_of, program, raises, wait_until

import unibus

# No test waits this many seconds, so a lock that becomes free has been released.
TTL = 300


def test_keys_are_written_listed_and_watched_without_showing_their_values(room):
    state = room.state()
    first = state.put("password", "hunter2", ttl=3600)

    with state.watch() as watch:
        snapshot = next(watch)
        with raises("CONDITION_FAILED") as raised:
            state.put("password", "other", if_revision=0)
        second = state.put("password", "hunter3", if_revision=raised.value.revision)
        deleted = state.delete("password")
        put = next(watch)
        assert next(watch) == unibus.Removed("password", deleted.revision, "admin")

    assert list(watch) == []
    assert pickle.loads(pickle.dumps(raised.value)).revision == first.revision
    [entry] = snapshot.entries
    assert (entry.value, entry.due, entry.due - entry.time) == (b"hunter2", first.due, timedelta(hours=1))
    assert (put.value, put.revision, put.due) == (b"hunter3", second.revision, None)
    assert "hunter" not in repr([snapshot, put, state])
    assert (state.get("password"), state.list().entries) == (None, [])


def test_a_state_never_stands_for_a_later_room(bus, room):
    state = room.state()
    room.remove()
    later = bus.ensure_room(room.subject, encrypted=False)

    with raises("ROOM_CLOSED"):
        room.state()
    with pytest.raises(unibus.Error):
        state.put("password", "hunter2")

    assert later.state().list().entries == []


def test_schedules_take_exactly_one_kind_of_time(plain):
    state = plain.state()
    at = datetime(2100, 1, 1, tzinfo=timezone(timedelta(hours=2)))
    for times, cause in [
        ({}, "exactly one"),
        ({"at": at, "every": 5}, "exactly one"),
        ({"at": at, "zone": "UTC"}, "zone"),
    ]:
        with raises("INVALID", cause):
            state.schedule("party", "cheers", **times)
    with pytest.raises(TypeError, match="datetime"):
        state.schedule("party", "cheers", at=4_102_444_800)

    assert state.schedule("party", "cheers", at=at, headers={"to": "all"}).due == at

    [party] = state.schedules()
    assert (party.value, party.headers, party.firings, party.suspended) == (b"cheers", {"to": "all"}, 0, None)
    assert state.unschedule("party", if_revision=party.revision).revision > party.revision


def test_a_time_without_a_zone_is_refused(plain):
    state = plain.state()
    naive = datetime(2100, 1, 1)
    for call in (
        lambda: state.schedule("party", "cheers", at=naive),
        lambda: plain.messages(start=naive),
        lambda: plain.consumer("w", start=naive),
    ):
        with raises("INVALID", "timezone.utc"):
            call()

    assert state.schedules() == []


def test_threads_take_turns_and_an_exception_releases_the_lock(plain):
    state = plain.state()
    state.put("count", "0")

    def increment(_):
        with pytest.raises(ZeroDivisionError), state.lock("count", ttl=TTL) as lock:
            state.put("count", str(int(state.get("count").value) + 1), fence=lock.fence)
            raise ZeroDivisionError

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(increment, range(8)))

    assert state.get("count").value == b"8"


def test_a_lock_outlives_every_reference_and_ends_with_its_program(plain):
    source = """
        import gc
        unibus.sync.connect().room(sys.argv[1]).state().lock("leader", ttl=300)
        gc.collect()
        input("leading\\n")
    """
    state = plain.state()
    with program(source, plain.subject) as leader:
        assert leader.stdout.readline() == "leading\n"
        with raises("LOCK_HELD"):
            state.lock("leader", wait=1)
        assert leader.communicate("\n", timeout=TIMEOUT) == ("", "")

    assert (leader.returncode, state.holder("leader")) == (0, None)


def test_a_lock_ends_with_its_bus(plain):
    state = plain.state()
    with unibus.sync.connect() as own:
        lock = own.room(plain.subject).state().lock("kept", ttl=TTL)
        assert (lock.held, lock.wait_lost(0.01)) == (True, False)

    assert (lock.held, lock.wait_lost(), state.holder("kept")) == (False, True, None)
    with raises("LOCK_LOST"):
        lock.release()


@in_loop
async def test_close_gives_back_the_locks_that_are_granted_while_it_runs(plain):
    names = [f"job{number}" for number in range(20)]
    async with unibus.connect() as bus:
        state = await (await bus.room(plain.subject)).state()
        held = await state.lock(names[0], ttl=TTL)
        requests = asyncio.gather(*(state.lock(name, ttl=TTL) for name in names), return_exceptions=True)
        await state.holder(names[0])

    assert (await requests)[0].code == "INVALID"
    with raises("LOCK_LOST"):
        await held.release()
    assert list(map(plain.state().holder, names)) == [None] * len(names)


def test_ctrl_c_ends_the_wait_for_a_lock(plain):
    source = """
        state = unibus.sync.connect().room(sys.argv[1]).state()
        try:
            threading.Timer(0.2, os.kill, [os.getpid(), signal.SIGINT]).start()
            state.lock("job", ttl=300)
        except KeyboardInterrupt:
            print("interrupted")
            input()
    """
    state = plain.state()
    lock = state.lock("job", ttl=TTL)
    with program(source, plain.subject) as waiter:
        assert waiter.stdout.readline() == "interrupted\n"
        lock.release()
        lock.release()

        # A wait that had gone on would take the lock in this time and keep it. A late request gives it back.
        time.sleep(0.3)
        wait_until(lambda: state.holder("job") is None)
        assert waiter.poll() is None


def test_a_forked_child_neither_holds_nor_releases_a_lock_and_the_parent_can_exit(plain):
    source = """
        state = unibus.sync.connect().room(sys.argv[1]).state()
        lock = state.lock("job")
        if os.fork() == 0:
            lock.release()
            print(lock.held)
            os._exit(0)
        os.wait()
        print(lock.held, state.holder("job").revision == lock.token)
    """
    assert output_of(source, plain.subject) == "False\nTrue True\n"


@in_loop
async def test_a_cancelled_holder_releases_and_a_lock_that_comes_too_late_is_given_back(plain):
    async with unibus.connect() as bus:
        state = await (await bus.room(plain.subject)).state()
        entered = asyncio.Event()

        async def hold():
            async with state.lock("job", ttl=TTL):
                entered.set()
                await asyncio.Event().wait()

        holder = asyncio.create_task(hold())
        await entered.wait()
        holder.cancel()
        await (await state.lock("job")).release()

        late = asyncio.create_task(hold())
        await asyncio.sleep(0)
        # This blocks the loop, so the task cannot learn that it has the lock.
        wait_until(lambda: plain.state().holder("job"))
        late.cancel()
        async with state.lock("job") as lock:
            assert lock.held
        assert (lock.held, await lock.wait_lost()) == (False, True)


@in_loop
async def test_leaving_the_block_of_a_broken_lock_raises(plain):
    async with unibus.connect() as bus:
        state = await (await bus.room(plain.subject)).state()
        with raises("LOCK_LOST", "job"):
            async with state.lock("job"):
                await state.break_lock("job")
