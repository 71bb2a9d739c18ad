"""Runs real nodes and clients over long, lossy links, and prints a table of figures with their limits.

Needs root. Each cell gets its own network and cluster, and runs share nothing, so several can run side by side.
The exit code is 1 if a figure misses its limit or a step fails.
"""

import argparse
import os
import re
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "lib"))
from nats import beside_nats
from network import Link, Network, Unavailable
from parts import MESSAGE_PARTS, Figure, Settings
from state import STATE_PARTS
from wan_cluster import NODE_PAIRS, NODES, USERS, Cluster, Failed

PARTS = MESSAGE_PARTS | STATE_PARTS | {"nats": beside_nats}
CELLS = ",".join(f"{trips}:{loss}" for trips in ["20", "80", "100", "200", "300", "20/200/200"] for loss in [0, 1])
MEASURED_PARTS = "idle,latency,file,catch-up,failover"
# A client in the same region as the nodes.
CLIENT_ROUND_TRIP_MS = 30


@dataclass(frozen=True)
class Cell:
    """The links between the nodes."""

    name: str
    round_trips_ms: list[int]
    loss_percent: float


def parse_cells(text: str) -> list[Cell]:
    cells = []
    for name in text.split(","):
        found = re.fullmatch(r"(\d+|\d+/\d+/\d+):(\d\d?(?:\.\d+)?)", name)
        if not found:
            raise argparse.ArgumentTypeError(f"found {name!r}, expected MS:LOSS or MS/MS/MS:LOSS, such as 150:1")
        trips = [int(trip) for trip in found[1].split("/")]
        cells.append(Cell(name, trips * (len(NODE_PAIRS) // len(trips)), float(found[2])))
    return cells


def parse_parts(text: str) -> list[str]:
    names = text.split(",")
    if unknown := [name for name in names if name not in PARTS]:
        raise argparse.ArgumentTypeError(f"found {unknown[0]!r}, expected some of {', '.join(PARTS)}")
    return [name for name in PARTS if name in names]


def positive(text: str) -> float:
    if not float(text) > 0:
        raise argparse.ArgumentTypeError(f"found {text}, expected more than 0")
    return float(text)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python3 chaos/drills/wan",
        description=__doc__,
        epilog="parts:\n" + "\n".join(f"  {name:<13}{part.__doc__}" for name, part in PARTS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    options: list[tuple[str, Callable[[str], object], str, str]] = [
        ("--bin", Path, os.environ.get("BIN", "target/release"), "folder with unibus-node and unibusctl"),
        ("--cells", parse_cells, CELLS, "round trip in ms (or n1-n2/n1-n3/n2-n3) and loss in percent per direction"),
        ("--parts", parse_parts, MEASURED_PARTS, "parts to run in each cell"),
        ("--mbit", positive, "20", "bandwidth between two nodes; clients have four times as much"),
        ("--idle-seconds", positive, "120", "duration of the part idle"),
        ("--transfer-seconds", positive, "20", "duration of the TCP transfers that size a file and a catch-up"),
    ]
    for flag, kind, default, words in options:
        parser.add_argument(flag, type=kind, default=default, help=f"{words} [%(default)s]")
    parser.add_argument("--nat", action="store_true", help="put n3 behind 1:1 NAT")
    parser.add_argument("--keep", action="store_true", help="keep the logs of all programs, as after a failure")
    arguments = parser.parse_args()
    for program in ["unibus-node", "unibusctl"]:
        if not (arguments.bin / program).is_file():
            parser.error(f"--bin: {arguments.bin} has no {program}; build it with cargo build --release")
    return arguments


def print_row(cell: str, part: str, name: str, value: str = "", limit: str = "") -> None:
    print(f"{cell:<14}{part:<13}{name:<37}{value:>9}  {limit}".rstrip(), flush=True)


def print_figure(cell: Cell, part: str, figure: Figure) -> None:
    bounds = [("<=", figure.at_most), (">=", figure.at_least)]
    limit = " ".join(f"{sign} {bound:g}" for sign, bound in bounds if bound is not None)
    print_row(
        cell.name, part, figure.name, f"{round(figure.value, 2):g}", limit + ("" if figure.holds() else "  MISSED")
    )


def run_parts(cluster: Cluster, cell: Cell, arguments: argparse.Namespace) -> bool:
    """Returns whether all figures hold. A failed step ends the cell, since its cluster is in an unknown state."""
    settings = Settings(arguments.idle_seconds, arguments.transfer_seconds)
    passed = True
    part = "formation"
    try:
        cluster.form()
        for part in arguments.parts:
            cluster.wait_ready()
            for figure in PARTS[part](cluster, settings):
                print_figure(cell, part, figure)
                passed &= figure.holds()
    except (Failed, OSError) as failure:
        print_row(cell.name, part, f"FAILED: {failure}")
        for node, program in cluster.nodes.items():
            for line in program.errors.read_text().splitlines()[-5:]:
                print(f"{node}: {line}", file=sys.stderr)
        return False
    return passed


def run_cell(cell: Cell, arguments: argparse.Namespace) -> bool:
    with closing(Network(NODES + USERS, ["n3"] if arguments.nat else [])) as network:
        for pair, round_trip_ms in zip(NODE_PAIRS, cell.round_trips_ms, strict=True):
            network.connect(pair, Link(round_trip_ms, cell.loss_percent, arguments.mbit))
        for user in USERS:
            for node in NODES:
                network.connect((user, node), Link(CLIENT_ROUND_TRIP_MS, 0, 4 * arguments.mbit))

        with (
            tempfile.TemporaryDirectory(prefix="unibus-wan-") as folder,
            closing(Cluster(network, arguments.bin.resolve(), Path(folder))) as cluster,
        ):
            passed = run_parts(cluster, cell, arguments)
            if arguments.keep or not passed:
                kept = tempfile.mkdtemp(prefix="unibus-wan-logs-")
                for log in cluster.folder.glob("*.err"):
                    shutil.copy(log, kept)
                print(f"{cell.name}: the programs' logs are in {kept}", file=sys.stderr)
            return passed


def main() -> int:
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    print_row("ms:loss", "part", "figure", "found", "limit")
    try:
        results = [run_cell(cell, arguments) for cell in arguments.cells]
    except Unavailable as reason:
        print(f"SKIPPED: nodes on long, lossy links: {reason}")
        return 0
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
