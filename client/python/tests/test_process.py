"""Imports, libraries, forks, signals and exits, each in a program of its own."""

import http.client
import io
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import PACKAGE, TIMEOUT, bodies, ctl, output_of, program

CONNECT = """
    try:
        unibus.sync.connect(*sys.argv[1:])
    except unibus.Error as error:
        print(error, threading.active_count())
"""


def test_importing_starts_no_thread_and_loads_no_library():
    source = 'print(len(os.listdir("/proc/self/task")), "libunibus" in open("/proc/self/maps").read())'
    assert output_of(source) == "1 False\n"


def test_the_library_leaves_the_huge_pages_of_its_host_alone():
    source = """
        setting = lambda: [line for line in open("/proc/self/status") if line.startswith("THP_enabled")]
        before = setting()
        unibus._library.load()
        print(setting() == before)
    """
    assert output_of(source) == "True\n"


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("unsigned unibus_abi_version(void) { return 1; }", "found ABI version 1, expected ABI version 2"),
        ("void unibus_open(void) {}", "found an older library"),
        (None, "No such file"),
    ],
)
def test_a_library_of_another_version_is_refused(tmp_path, source, expected):
    library = tmp_path / "libunibus.so"
    if source:
        subprocess.run(["cc", "-shared", "-fPIC", "-x", "c", "-", "-o", library], input=source, text=True, check=True)

    output = output_of(CONNECT, UNIBUS_LIBRARY=str(library))

    assert expected in output
    assert "unset UNIBUS_LIBRARY" in output


@pytest.mark.parametrize("profile", [[], ["missing"]])
def test_a_missing_profile_is_an_error_with_advice_and_leaves_no_thread(cluster, tmp_path, profile):
    output = output_of(CONNECT, *profile, HOME=str(tmp_path))
    assert "unibusctl profile" in output
    assert output.endswith("[INVALID] 1\n")


def test_a_service_needs_only_its_bundle(room, tmp_path):
    bundle = ctl("service", "new", "billing", "--room", room.subject, "--out", "-").strip()
    source = "bus = unibus.sync.connect(); bus.room(sys.argv[1]).publish(bus.user)"
    output_of(source, room.subject, HOME=str(tmp_path), UNIBUS_CREDENTIALS=bundle)
    assert bodies(room) == [b"billing"]
    assert list(tmp_path.iterdir()) == []


def test_the_client_of_the_single_file_binding_is_part_of_the_package(room):
    source = """
        from unibus import Client, UnibusError, c, library, opened, pointer, taken, text
        client = Client.from_env()
        print(client.publish(sys.argv[1], b"old"), next(client.subscribe(sys.argv[1], "earliest"))["body"])
        try:
            client.publish("no.such.room", b"")
        except UnibusError as error:
            print(error.code)
        client.close()
    """
    assert output_of(source, room.subject) == "1 b'old'\nROOM_NOT_FOUND\n"


def test_the_single_file_binding_gives_a_file_no_body(room):
    room.put_file(io.BytesIO(b"content"), name="a")
    source = """
        client = unibus.Client.from_env()
        message = next(client.subscribe(sys.argv[1], "earliest"))
        print(message["file"]["name"], message["file"]["size"], "body" in message)
    """
    assert output_of(source, room.subject) == "a 7 False\n"


def test_a_forked_child_cannot_use_or_harm_what_it_inherits_and_can_connect(room):
    source = """
        bus = unibus.sync.connect()
        room = bus.room(sys.argv[1])
        messages = room.messages(start="earliest")
        room.publish(b"before")
        if os.fork() == 0:
            for call in (bus.rooms, lambda: room.publish(b"inherited"), lambda: next(messages)):
                try:
                    call()
                except unibus.Error as error:
                    print(error.remedy)
            with unibus.sync.connect() as fresh:
                messages.close()
                bus.close()
                del bus, room, messages
                fresh.room(sys.argv[1]).publish(b"child")
            sys.exit()
        assert os.wait()[1] == 0
        room.publish(b"after")
        print(*(next(messages).body.decode() for _ in range(3)))
    """
    assert output_of(source, room.subject) == "connect again after the fork\n" * 3 + "before child after\n"


def test_children_that_are_forked_during_publishes_can_connect(room):
    source = """
        import multiprocessing

        async def publish():
            async with unibus.connect() as bus:
                await (await bus.room(sys.argv[1])).publish(b"child")

        async def main():
            async with unibus.connect() as bus:
                room = await bus.room(sys.argv[1])
                children = []
                for _ in range(4):
                    pending = [await room.enqueue(b"parent") for _ in range(10)]
                    await pending[0]
                    children.append(multiprocessing.get_context("fork").Process(target=lambda: asyncio.run(publish())))
                    children[-1].start()
                    await asyncio.gather(*pending)
                for child in children:
                    child.join()
                    assert child.exitcode == 0

        asyncio.run(main())
    """
    output_of(source, room.subject)
    assert sorted(bodies(room)) == [b"child"] * 4 + [b"parent"] * 40


def test_gunicorn_forks_workers_from_a_master_that_is_connected(bus, tmp_path):
    (tmp_path / "preloaded.py").write_text(
        "import unibus\n"
        "from web import application\n"
        "bus = unibus.sync.connect()\n"
        "bus.ensure_room('web.visits').publish('master')\n"
    )
    paths = [f"/{number}" for number in range(12)]
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def get(path):
            connection = http.client.HTTPConnection(*listener.getsockname(), timeout=TIMEOUT)
            connection.request("GET", path)
            status = connection.getresponse().status
            connection.close()
            return status

        command = [sys.executable, "-m", "gunicorn", "--preload", "--workers=2", "--threads=2", "--max-requests=4"]
        command += [f"--bind=fd://{listener.fileno()}", f"--pythonpath={PACKAGE}/examples", "preloaded:application"]
        with subprocess.Popen(command, cwd=tmp_path, pass_fds=[listener.fileno()]) as server:
            try:
                with ThreadPoolExecutor(3) as pool:
                    assert set(pool.map(get, paths)) == {200}
            finally:
                server.terminate()

    assert server.returncode == 0
    assert sorted(bodies(bus.room("web.visits"))) == sorted(text.encode() for text in ["master", *paths])


# Spares the tests of a hung handler or an outage the wait of 10 s.
BRIEF_WAIT = """
        unibus._handlers.CLOSE_TIMEOUT = unibus._exit.CLOSE_TIMEOUT = 1
"""

BLOCKED = {
    "sync read": """
        with unibus.sync.connect() as bus, bus.messages(sys.argv[1]) as messages:
            print("blocked")
            next(messages)
    """,
    "sync handler": """
        def hang(job):
            print("blocked")
            time.sleep(999)
        with unibus.sync.connect() as bus:
            bus.consumer(sys.argv[1], "w").run(hang)
    """,
    "async handler": """
        async def hang(job):
            print("blocked")
            await asyncio.sleep(999)
        async def main():
            async with unibus.connect() as bus:
                await bus.consumer(sys.argv[1], "w").run(hang)
        asyncio.run(main())
    """,
}


@pytest.mark.parametrize("name", BLOCKED)
def test_ctrl_c_ends_a_blocked_program_and_acknowledges_nothing(room, name):
    room.publish(b"job")
    with program(BRIEF_WAIT + BLOCKED[name], room.subject) as ran:
        assert ran.stdout.readline() == "blocked\n"
        ran.send_signal(signal.SIGINT)
        _, errors = ran.communicate(timeout=TIMEOUT)

    assert ran.returncode == -signal.SIGINT
    assert errors.endswith("KeyboardInterrupt\n")
    if "handler" in name:
        assert not ctl("explain", room.subject, "1", "--consumer", "w").startswith("done")


FINISHING = {
    "sync": """
        def handle(job):
            print("running")
            time.sleep(1)
        with unibus.sync.connect() as bus:
            signal.signal(signal.SIGTERM, lambda *_: (bus.close(), sys.exit()))
            bus.consumer(sys.argv[1], "w").run(handle)
    """,
    "async": """
        async def handle(job):
            print("running")
            await asyncio.sleep(1)
        async def main():
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
            async with unibus.connect() as bus:
                await bus.consumer(sys.argv[1], "w").run(handle)
        asyncio.run(main())
    """,
}


@pytest.mark.parametrize(
    ("name", "number"), [("sync", signal.SIGINT), ("sync", signal.SIGTERM), ("async", signal.SIGTERM)]
)
def test_a_signal_lets_the_running_job_finish(room, name, number):
    room.publish(b"job")
    with program(FINISHING[name], room.subject) as ran:
        assert ran.stdout.readline() == "running\n"
        ran.send_signal(number)
        ran.communicate(timeout=TIMEOUT)

    assert ctl("explain", room.subject, "1", "--consumer", "w").startswith("done")


def test_ctrl_c_ends_a_publish_during_an_outage_and_says_that_it_may_be_stored(cluster, room):
    source = """
        with unibus.sync.connect() as bus:
            room = bus.room(sys.argv[1])
            input("connected\\n")
            pending = room.enqueue(b"")
            print("blocked")
            pending.result()
    """
    with program(source, room.subject) as ran:
        assert ran.stdout.readline() == "connected\n"
        with cluster.stopped():
            print(file=ran.stdin, flush=True)
            assert ran.stdout.readline() == "blocked\n"
            ran.send_signal(signal.SIGINT)
            _, errors = ran.communicate(timeout=TIMEOUT)

    assert ran.returncode == -signal.SIGINT
    assert "may or may not be stored" in errors


LEAVING = {
    "sync": """
        room = unibus.sync.connect().room(sys.argv[1])
        threading.Thread(target=list, args=[room.messages()], daemon=True).start()
        input("connected\\n")
        for _ in range(3):
            room.enqueue(b"")
    """,
    "async": """
        async def main():
            room = await (await unibus.connect()).room(sys.argv[1])
            reading = asyncio.ensure_future(anext(room.messages()))
            input("connected\\n")
            for _ in range(3):
                await room.enqueue(b"")
        asyncio.run(main())
    """,
}


@pytest.mark.parametrize("name", LEAVING)
def test_an_exit_fails_if_its_messages_get_no_answer(cluster, room, name):
    with program(BRIEF_WAIT + LEAVING[name], room.subject) as ran:
        assert ran.stdout.readline() == "connected\n"
        with cluster.stopped():
            _, errors = ran.communicate("\n", timeout=TIMEOUT)

    assert ran.returncode == 1
    assert "may or may not be stored" in errors


ENQUEUE = """
        import gc, multiprocessing
        sent = [bytes(int(sys.argv[2]))] + [b"%d" % number for number in range(500)]
        def enqueue(bus):
            room = bus.room(sys.argv[1])
            return [room.enqueue(body) for body in sent]
        async def main():
            room = await (await unibus.connect()).room(sys.argv[1])
            for body in sent:
                (await room.enqueue(body)).add_done_callback(id)
        sys.unflushed = open(sys.argv[3], "w")
        sys.unflushed.write("flushed")
"""

ENDINGS = {
    "sync": "enqueue(unibus.sync.connect())",
    "collected": "enqueue(unibus.sync.connect())[-1].result(); gc.collect()",
    "sys.exit": "with unibus.sync.connect() as bus: enqueue(bus); sys.exit()",
    "async": "asyncio.run(main())",
    "stopped loop": "asyncio.new_event_loop().run_until_complete(main())",
    "loop in a thread": """loop = asyncio.new_event_loop()
        threading.Thread(target=loop.run_forever, daemon=True).start()
        asyncio.run_coroutine_threadsafe(main(), loop).result()""",
    "child": """child = multiprocessing.get_context("fork").Process(target=lambda: enqueue(unibus.sync.connect()))
        child.start()
        child.join()
        sys.exit(child.exitcode)""",
}


@pytest.mark.parametrize("name", ENDINGS)
@pytest.mark.parametrize("is_refused", [False, True])
def test_an_exit_waits_for_its_messages_and_fails_if_one_is_refused(plain, tmp_path, name, is_refused):
    first_size = 2 << 20 if is_refused else 0
    with program(f"{ENQUEUE}        {ENDINGS[name]}", plain.subject, str(first_size), tmp_path / "file") as ran:
        _, errors = ran.communicate(timeout=TIMEOUT)

    assert (ran.returncode, "1 of the enqueued messages failed" in errors) == (is_refused, is_refused), errors
    assert bodies(plain) == [b""] * (not is_refused) + [b"%d" % number for number in range(500)]
    assert (tmp_path / "file").read_text() == "flushed"
