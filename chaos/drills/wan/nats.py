"""The part that runs NATS JetStream on the same hosts and links. `chaos/bench/nats/run` builds its programs."""

import os
import statistics
from collections.abc import Callable, Iterator
from pathlib import Path

from parts import Figure, Settings
from wan_cluster import NODES, Cluster, Failed

CLIENT_PORT = 4222
ROUTE_PORT = 6222
ROUNDS = 3
TURN = "5s"


def start_servers(cluster: Cluster, server: Path) -> str:
    """Starts a server with default settings beside each node, and returns their URLs."""
    addresses = [cluster.network.hosts[node].address for node in NODES]
    routes = ", ".join(f"nats://{address}:{ROUTE_PORT}" for address in addresses)
    for node in NODES:
        (cluster.folder / f"nats-{node}.conf").write_text(
            f"server_name: {node}\nport: {CLIENT_PORT}\njetstream {{ store_dir: nats-{node} }}\n"
            f"cluster {{ name: bench, port: {ROUTE_PORT}, routes: [{routes}] }}\n"
        )
        cluster.start(node, f"{server} -c nats-{node}.conf")
    return ",".join(f"nats://{address}:{CLIENT_PORT}" for address in addresses)


def beside_nats(cluster: Cluster, _: Settings) -> Iterator[Figure]:
    """publishing in turn with NATS, without its TLS and fsync; needs $NATS_BIN"""
    if "NATS_BIN" not in os.environ:
        raise Failed("NATS_BIN is not set; run this part with chaos/bench/nats/run distance")
    programs = Path(os.environ["NATS_BIN"])
    servers = start_servers(cluster, programs / "nats-server")
    cluster.settle()

    def of_nats(row: str) -> float:
        return float(cluster.start("alice", f"{programs}/nats -servers {servers} -rows {row} -turn {TURN}").finish())

    def latency_ms() -> float:
        report = cluster.ctl_json(f"bench publish --publishers 1 --in-flight 1 --for {TURN}")
        return float(report["latency_us"]["p50"]) / 1000

    def rate() -> float:
        report = cluster.ctl_json(f"bench publish --publishers 8 --in-flight 128 --for {TURN}")
        return float(report["messages_per_second"])

    def in_turn(row: str, unit: str, of_unibus: Callable[[], float]) -> tuple[list[Figure], float]:
        pairs = [(of_unibus(), of_nats(row)) for _ in range(ROUNDS)]
        medians = [statistics.median(found) for found in zip(*pairs, strict=True)]
        figures = [Figure(f"{row}, {name}, {unit}", it) for name, it in zip(["unibus", "NATS"], medians, strict=True)]
        return figures, statistics.median(ours / theirs for ours, theirs in pairs)

    figures, ratio = in_turn("one-at-a-time", "ms", latency_ms)
    yield from [*figures, Figure("one-at-a-time, ratio", ratio, at_most=1)]
    figures, ratio = in_turn("publish", "msg/s", rate)
    yield from [*figures, Figure("publish, ratio", ratio, at_least=1)]
