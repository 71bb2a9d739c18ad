"""The parts of the scenario. Each uses a running cluster, yields figures, and leaves the links as it found them."""

import itertools
import json
import os
import statistics
import time
from base64 import b64encode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from network import Link, tcp_bytes
from wan_cluster import NODE_PAIRS, NODES, PEER_PORT, Cluster, Failed, Room, wait_for

MONTH_SECONDS = 30 * 86_400
# Share of TCP's throughput that a file and a catch-up must reach.
TCP_PERCENT_MIN = 70
# About 300 kB: many batches, and a few seconds on a lossy link.
LOG_LINES = 1500


@dataclass(frozen=True)
class Figure:
    name: str
    value: float
    at_most: float | None = None
    at_least: float | None = None

    def holds(self) -> bool:
        too_high = self.at_most is not None and self.value > self.at_most
        too_low = self.at_least is not None and self.value < self.at_least
        return not (too_high or too_low)


@dataclass(frozen=True)
class Settings:
    idle_seconds: float
    transfer_seconds: float


def check_host(cluster: Cluster, _: Settings) -> Iterator[Figure]:
    """`check-host` passes the worst supported link, and fails one that is too far and too lossy"""
    listener = cluster.start("bob", f"unibus-node check-host --listen 0.0.0.0:{PEER_PORT}")
    wait_for("check-host to listen", listener.output.read_bytes)
    command = f"unibus-node check-host --json --data-dir . --peer {cluster.network.hosts['bob'].address}:{PEER_PORT}"

    def refusals(link: Link, codes: tuple[int, ...]) -> int:
        with cluster.network.replaced([("n1", "bob")], link):
            checks = json.loads(cluster.start("n1", command).finish(codes))["checks"]
        return sum(check["verdict"] == "bad" for check in checks if check["name"] in ("udp", "latency", "loss"))

    # This machine's disk or clock may fail their checks.
    yield Figure("refusals at 300 ms and 1 %", refusals(Link(300, 1, 20), (0, 1)), at_most=0)
    yield Figure("refusals at 400 ms and 5 %", refusals(Link(400, 5, 20), (1,)), at_least=2)
    listener.kill()


def idle(cluster: Cluster, settings: Settings) -> Iterator[Figure]:
    """elections and traffic while nobody uses the cluster"""
    cluster.settle()
    terms = cluster.terms()
    before = {node: cluster.network.hosts[node].sent_bytes() for node in NODES}
    time.sleep(settings.idle_seconds)
    sent = max(cluster.network.hosts[node].sent_bytes() - before[node] for node in NODES)
    yield Figure(f"elections in {settings.idle_seconds:g} s", cluster.terms() - terms, at_most=0)
    # A short sample says too little about a month.
    limit = 8 if settings.idle_seconds >= 60 else None
    yield Figure("busiest node sends, GB a month", sent / settings.idle_seconds * MONTH_SECONDS / 1e9, at_most=limit)


def latency(cluster: Cluster, _: Settings) -> Iterator[Figure]:
    """medians in commits: the client's round trip plus the leader's to its nearer follower"""
    room = cluster.create_room("latency", "--plaintext")
    cluster.settle()
    leader, near, far = cluster.roles(room)
    link = cluster.network.link((leader, near))
    commit_ms = cluster.network.round_trip_ms(("alice", leader)) + link.round_trip_ms
    # The targets are for equal links without loss, on which distance outweighs disks and processors.
    has_targets = link.round_trip_ms >= 80 and link.loss_percent == 0 and link == cluster.network.link((leader, far))

    def in_commits(name: str, ms: float, target: float) -> Figure:
        return Figure(f"{name}, commits", ms / commit_ms, at_most=target if has_targets else None)

    def median_ms(kind: str) -> float:
        report = cluster.ctl_json(f"bench {kind} --room {room.subject} --publishers 1 --rate 50/s --warmup 3s")
        return float(report["latency_us"]["p50"]) / 1000

    def one_shot_ms(target: Room) -> float:
        return statistics.median(publish_seconds(cluster, target) for _ in range(9)) * 1000

    yield Figure("one commit, ms", commit_ms)
    yield in_commits("acknowledgement at 50/s", median_ms("publish"), 1.1)
    yield in_commits("end to end at 50/s", median_ms("e2e"), 1.6)
    yield in_commits("one-shot pub", one_shot_ms(room), 3.5)
    yield Figure("one-shot encrypted pub, commits", one_shot_ms(cluster.create_room("sealed")) / commit_ms)


def publish_seconds(cluster: Cluster, room: Room) -> float:
    begun = time.monotonic()
    cluster.ctl(f"pub {room.subject} small")
    return time.monotonic() - begun


def put_file(cluster: Cluster, room: Room, size: int) -> tuple[float, list[Figure]]:
    """Uploads random bytes beside small publishes, and reads them back. Returns the seconds until all nodes had them."""
    content = os.urandom(size)
    (cluster.folder / "upload").write_bytes(content)
    terms = cluster.terms()

    def replicate() -> tuple[str, float]:
        begun = time.monotonic()
        blob = cluster.ctl(f"blob put {room.subject} upload").split()[0].decode()
        last = max(cluster.applied(node, room) for node in NODES)
        wait_for("all nodes to have the file", lambda: all(cluster.applied(node, room) >= last for node in NODES))
        return blob, time.monotonic() - begun

    with ThreadPoolExecutor(1) as pool:
        uploading = pool.submit(replicate)
        small = [publish_seconds(cluster, room)]
        while not uploading.done():
            small.append(publish_seconds(cluster, room))
        blob, seconds = uploading.result()
    elections = cluster.terms() - terms

    if cluster.ctl(f"blob get {blob} --out -") != content:
        raise Failed(f"{blob} differs from the file that was uploaded")
    return seconds, [
        Figure("elections meanwhile", elections, at_most=0),
        Figure("small publishes stored meanwhile", len(small)),
        Figure("slowest of them, s", max(small)),
    ]


def upload(cluster: Cluster, _: Settings) -> Iterator[Figure]:
    """a file of 2 MB, with small publishes to the same room beside it"""
    room = cluster.create_room("upload", "--plaintext")
    cluster.settle()
    seconds, figures = put_file(cluster, room, 2_000_000)
    yield Figure("2 MB on all nodes, s", seconds)
    yield from figures


def against_tcp(size: int, seconds: float, settings: Settings) -> Iterator[Figure]:
    yield Figure("TCP cubic, Mbit/s", size * 8 / settings.transfer_seconds / 1e6)
    yield Figure("unibus, Mbit/s", size * 8 / seconds / 1e6)
    yield Figure("share of TCP, %", 100 * settings.transfer_seconds / seconds, at_least=TCP_PERCENT_MIN)


def file(cluster: Cluster, settings: Settings) -> Iterator[Figure]:
    """like upload, with as many bytes as TCP has just carried from the leader to both followers"""
    room = cluster.create_room("file", "--plaintext")
    cluster.settle()
    roles = cluster.roles(room)
    leader, *followers = (cluster.network.hosts[node] for node in roles)
    size = min(tcp_bytes(leader, followers, settings.transfer_seconds))
    # While TCP fills its queues, the leader's host can be far enough to give its groups away.
    wait_for("the leadership to return", lambda: cluster.roles(room)[0] == roles[0])
    cluster.settle()
    seconds, figures = put_file(cluster, room, size)
    yield from against_tcp(size, seconds, settings)
    yield from figures


def catch_up(cluster: Cluster, settings: Settings) -> Iterator[Figure]:
    """a follower starts, and lacks as many bytes of 1 kB messages as TCP has just carried to it"""
    room = cluster.create_room("catch-up", "--plaintext")
    leader, near, absent = cluster.roles(room)
    [size] = tcp_bytes(cluster.network.hosts[leader], [cluster.network.hosts[absent]], settings.transfer_seconds)

    cluster.nodes[absent].process.terminate()
    cluster.nodes[absent].finish()
    try:
        publisher = cluster.start("alice", f"unibusctl pub {room.subject} --lines")
        # `pub --lines` takes only text. Random base64 has no repeats that the nodes' LZ4 could shorten.
        publisher.feed(b"".join(b64encode(os.urandom(750))[:999] + b"\n" for _ in range(size // 1000)))
        publisher.finish()
        last = max(cluster.applied(node, room) for node in (leader, near))
    finally:
        cluster.start_node(absent)
    seconds = wait_for(f"{absent} to catch up", lambda: cluster.applied(absent, room) >= last)
    yield from against_tcp(size, seconds, settings)


def partial_cut(cluster: Cluster, _: Settings) -> Iterator[Figure]:
    """a subscriber's node loses its link to the leader, and the next message still arrives"""
    room = cluster.create_room("alarms", "--plaintext")
    cluster.ctl(f"room member add {room.subject} bob")
    cluster.ctl(f"pub {room.subject} before")
    leader, near, far = cluster.roles(room)
    # `--node` would forbid the subscriber to move, so the network chooses its first node.
    with cluster.network.replaced([("bob", leader), ("bob", near)], None):
        subscriber = cluster.start("bob", f"unibusctl sub {room.subject} --from earliest --raw --count 2")
        wait_for("the first message", subscriber.output.read_bytes)

    with cluster.network.replaced([(leader, far)], None):
        begun = time.monotonic()
        cluster.ctl(f"pub {room.subject} after")
        wait_for("the message behind the cut", lambda: not subscriber.is_running(), timeout=45)
        seconds = time.monotonic() - begun
    if (received := subscriber.finish()) != b"beforeafter":
        raise Failed(f"the subscriber printed {received!r}, expected each message once")
    yield Figure("from the cut to the delivery, s", seconds)


def failover(cluster: Cluster, _: Settings) -> Iterator[Figure]:
    """the longest wait of a running publisher when the leader's host goes dark"""
    room = cluster.create_room("failover", "--plaintext")
    cluster.settle()
    leader = cluster.roles(room)[0]
    first = cluster.applied(leader, room)
    load = "--publishers 1 --rate 10/s --for 15s"
    publisher = cluster.start("alice", f"unibusctl bench publish --room {room.subject} {load} --json")
    # These entries take longer than the benchmark's warm-up of 1 s.
    wait_for("the publisher to run", lambda: cluster.applied(leader, room) >= first + 20)
    if not publisher.is_running():
        raise Failed("the publisher ended before the leader went dark")
    limit = 3 + 10 * max(cluster.network.round_trip_ms(pair) for pair in NODE_PAIRS) / 1000

    with cluster.network.replaced(cluster.network.pairs_of(leader), None):
        report = json.loads(publisher.finish())
    yield Figure("longest wait, s", report["latency_us"]["max"] / 1e6, at_most=limit)


def log_file(cluster: Cluster, _: Settings) -> Iterator[Figure]:
    """the nodes' own logs pass an encrypted room to a second user while the leader's host goes dark"""
    logs = b"".join(node.errors.read_bytes() for node in cluster.nodes.values()).splitlines(keepends=True)
    lines = list(itertools.islice(itertools.cycle(line for line in logs if line.endswith(b"\n")), LOG_LINES))
    third = LOG_LINES // 3
    room = cluster.create_room("logs")
    cluster.ctl(f"room member add {room.subject} bob")
    reader = cluster.start("bob", f"unibusctl sub {room.subject} --from earliest --raw --count {LOG_LINES}")
    writer = cluster.start("alice", f"unibusctl pub {room.subject} --lines")
    writer.feed(b"".join(lines[:third]))
    wait_for("the first lines", reader.output.read_bytes)

    leader = cluster.roles(room)[0]
    # The second third is in flight when the host goes dark, and the last one can only reach the other two.
    writer.feed(b"".join(lines[third:-third]))
    with cluster.network.replaced(cluster.network.pairs_of(leader), None):
        begun = time.monotonic()
        writer.feed(b"".join(lines[-third:]))
        writer.finish()
        received = reader.finish()
    if received != b"".join(lines):
        raise Failed(f"bob read {len(received)} bytes that differ from the {sum(map(len, lines))} that were published")
    yield Figure("identical bytes", len(received))
    yield Figure("from the outage to the last line, s", time.monotonic() - begun)


# In the order in which they run: parts without faults come first.
MESSAGE_PARTS: dict[str, Callable[[Cluster, Settings], Iterator[Figure]]] = {
    "check-host": check_host,
    "idle": idle,
    "latency": latency,
    "upload": upload,
    "file": file,
    "catch-up": catch_up,
    "failover": failover,
    "partial-cut": partial_cut,
    "log-file": log_file,
}
