"""Kills the bridges, their sources and two nodes in turn, and compares what was acknowledged with what arrived."""

import os
import re
import signal
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import unibus.sync
from bucket import Bucket
from dev_cluster import DevCluster
from restored import RestoredCluster
from sources import PRIVATE, JetStream, Mqtt, Outbox, Source, WorkQueue
from stage import GUIDE, ROOT, SERVICE_HOME, TIMEOUT, Process, blocks, cleanup, shell, until

BURST = 60
STARTED = time.monotonic()


def report(text: str) -> None:
    print(f"{time.monotonic() - STARTED:4.0f} s  {text}")


def send_unusual_bodies(source: Source) -> None:
    source.send(
        [b"", bytes(range(256)), b"\n\n", os.urandom((1 << 20) - 200), os.urandom(1 << 20), os.urandom(3 << 20)]
    )
    if isinstance(source, Mqtt):
        source.send_commands([b"", bytes(range(255, -1, -1)), b"ordinary"])


def begin_burst(source: Source) -> None:
    """Builds up a backlog, and returns once the bridge has begun to copy it."""
    source.bridge.signal(signal.SIGSTOP)
    source.send_numbered(BURST)
    if isinstance(source, Mqtt):
        source.send_commands([b"command %d" % (len(source.commands) + offset) for offset in range(BURST // 2)])
    source.bridge.signal(signal.SIGCONT)
    source.until("the burst begins to arrive", lambda: source.acknowledged[-BURST] in source.arrived)


def kill_bridge(source: Source) -> None:
    for _ in range(3):
        begin_burst(source)
        source.bridge.kill()


def kill_server(source: Source) -> None:
    begin_burst(source)
    # The pause keeps a backlog at the server, however fast the bridge is.
    source.bridge.signal(signal.SIGSTOP)
    source.send_numbered(BURST)
    source.kill_server()
    source.bridge.signal(signal.SIGCONT)
    assert source.bridge.child.wait(TIMEOUT) != 0, f"{source.name}: expected the bridge to fail without its server"
    source.await_server()


def start_staging() -> str:
    """Starts a second cluster with the same rooms, and returns the shell command that selects its admin."""
    home = Path("staging").absolute()
    home.mkdir()
    select = f"export HOME={home} XDG_CONFIG_HOME={home}/config XDG_DATA_HOME={home}/data"
    dev = Process("staging", f"{select}; cd; unibus-node dev --nodes 1 --shards 1")
    until("the staging cluster is ready", lambda: "ready after" in dev.log.read_text())
    for room in ("bridges", "home.events", "home.commands", "nats.orders", "nats.jobs", "shop.events"):
        shell(f"{select}; unibusctl room create {room}")
    return select


def drill() -> None:
    for file, sample in re.findall(r"<!-- copy of: (\S+) -->\n```\w+\n(.*?)```", GUIDE, re.DOTALL):
        assert sample in (ROOT / file).read_text(), f"the guide's sample differs from {file}"

    cluster = DevCluster(Path(os.environ["BIN"]), Path.cwd(), os.environ, "--shards", "1")
    cleanup.callback(cluster.close)
    bus = cleanup.enter_context(unibus.sync.connect(timeout=TIMEOUT))
    [setup] = blocks("Run a bridge")
    shell(setup)
    mqtt = Mqtt(bus)
    sources = [mqtt, JetStream(bus), Outbox(bus)]
    bucket = Bucket()
    report("the commands of the guide work as printed")

    def each(action: Callable[[Source], object]) -> None:
        with ThreadPoolExecutor() as threads:
            list(threads.map(action, sources))

    def compare(event: str) -> None:
        for source in sources:
            # A repeat would arrive before this last payload.
            source.send_numbered(1)
        each(lambda source: source.drain())
        each(lambda source: source.compare())
        counts = [f"{source.name} {len(source.arrived)}/{len(source.acknowledged)}" for source in sources]
        counts.append(f"commands {len(mqtt.received_commands())}/{len(mqtt.commands)}")
        report(f"{event}; arrived/acknowledged: {', '.join(counts)}")

    each(send_unusual_bodies)
    compare("empty, binary and oversized bodies")
    each(kill_bridge)
    compare("bridges killed")
    each(kill_server)
    compare("sources killed")
    # It joins only now, because it has no server of its own to kill.
    sources.append(WorkQueue(bus))

    each(begin_burst)
    cluster.do("kill n1 n2")
    each(lambda source: source.send_numbered(BURST))
    bucket.expect_failure(bucket.begin_backup())
    # A bridge that had acknowledged before storing would lose the message that it holds now.
    each(lambda source: source.bridge.kill())
    cluster.do("start n1 n2")
    compare("two nodes killed, and then the bridges")

    each(begin_burst)
    cluster.do("kill n2 n3")
    each(lambda source: source.send_numbered(BURST))
    cluster.do("start n2 n3")
    compare("two nodes killed under running bridges")

    each(lambda source: source.check_traps())
    compare("the traps of each source")
    staging = start_staging()
    each(lambda source: source.check_copy_of_deployment(staging))
    compare("a staging cluster runs the bridges with the live settings")
    bucket.check()
    report("only the complete backup counts as verified")

    restored = RestoredCluster(cluster.state["identity"])
    each(lambda source: source.check_rehearsal(restored))
    compare("a rehearsed restore runs the bridges with the live keys")

    bus.close()
    cluster.close()
    each(lambda source: source.check_takeover(restored))
    report("the restored cluster has replaced the live one, and has the messages that waited")
    assert not list(SERVICE_HOME.iterdir()), "a service has written to its disk"
    files = [file for node in cluster.state["nodes"] for file in Path(node["dir"]).rglob("*") if file.is_file()]
    assert any(b"home.events" in file.read_bytes() for file in files), "found none of the nodes' data"
    assert not [file for file in files if PRIVATE.encode() in file.read_bytes()], "a node can read topics or payloads"
    report("the services wrote no file, and no node has a topic or a payload in the clear")


signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
with cleanup:
    try:
        drill()
    except Exception:
        for log in sorted(Path().glob("*.log")):
            print(f"-- {log}", *(line[:200] for line in log.read_text(errors="replace").splitlines()[-15:]), sep="\n")
        raise
