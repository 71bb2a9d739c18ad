"""Times each feature of unibus through each interface, in turn with the last release, NATS and etcd.

Rooms are encrypted, and the programs are services without a disk that set no option. The benchmark prints medians with
ratios and CPU times, the tables of docs/reference/performance.md, and the verdicts on the targets. It needs an idle
machine. The exit code is 1 if a target is missed or a step fails.
"""

import argparse
import shutil
import signal
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "lib"))
import report
import selection
from results import Results
from rounds import Rounds
from rows import CELLS, ETCD, PYTHON, TYPESCRIPT, Cell
from targets import FLOORS, TARGETS

# The optional parts, with the file that `run` provides for each, and the reason why it may be missing.
OPTIONAL = {
    ETCD: ("etcd", "etcd (etcd-server) is not installed"),
    PYTHON: ("python", "python3 has no venv"),
    TYPESCRIPT: ("node", "npm or Node.js 20 is not installed"),
}


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="chaos/bench/wide/run BIN OLD_BIN OLD_COMMIT",
        description=__doc__,
        epilog=selection.describe(),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--programs", type=Path, required=True, help=argparse.SUPPRESS)
    only = "languages, rows and systems, such as go,work,relay,nats; unibus always runs [everything]"
    add("--only", type=selection.parse, default=set(CELLS), metavar="WORD,...", help=only)
    add("--rounds", type=int, default=5, help="rounds of the quick rows [%(default)s]")
    add("--seconds", type=float, default=1, help="duration of a turn of a quick row [%(default)s]")
    add("--id-minutes", type=float, default=5, metavar="MINUTES", help="duration of the row ids-long [%(default)s]")
    confirm = "further rounds, at most, of only the quick rows that miss their target [%(default)s]"
    add("--confirm", type=int, default=0, metavar="ROUNDS", help=confirm)
    results = "file that gets each measurement; those that it has already count too [a new one in $WORK]"
    add("--results", type=Path, metavar="FILE", help=results)
    add("--plaintext", action="store_true", help="use plaintext rooms")
    add("--perf", type=Path, metavar="FOLDER", help="record a profile of each turn of an SDK's load")

    options = parser.parse_args()
    if min(options.rounds, options.confirm) < 0 or not (options.seconds > 0 and options.id_minutes > 0):
        parser.error("expected no negative number of rounds, and durations of more than 0")
    if options.perf and not shutil.which("perf"):
        parser.error("--perf: found no perf; install linux-perf")
    return options


def without_missing(cells: set[Cell], programs: Path) -> set[Cell]:
    """Leaves out the cells whose language or system is not installed, and says so."""
    for name, (file, reason) in OPTIONAL.items():
        needing = {cell for cell in cells if name in (cell.language, cell.system)}
        if needing and not (programs / file).exists():
            print(f"SKIPPED: the wide benchmark with {name} ({reason})")
            cells = cells - needing
    return cells


def main() -> int:
    options = parse_options()
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    cells = without_missing(options.only, options.programs)
    results = Results(options.results)
    rounds = Rounds(options.programs, results, options.seconds, options.plaintext, options.perf)
    print(f"The measurements go to {options.results}", file=sys.stderr)

    begun = time.monotonic()
    for _ in range(options.rounds):
        rounds.run_quick(cells)
        print(f"{time.monotonic() - begun:.0f} s have passed", file=sys.stderr)
    # Among a hundred medians, noise alone puts some below their target. Further rounds make those medians steadier.
    for _ in range(options.confirm):
        missed = [target for target in TARGETS + FLOORS if target.is_missed(results)]
        rounds.run_quick(cells & {cell for target in missed for cell in target.cells()})
    rounds.run_long(cells, options.id_minutes)

    report.print_medians(results)
    report.print_tables(results)
    report.print_verdicts(results)
    for failure in rounds.failures:
        print(failure)
    return int(bool(rounds.failures) or any(target.is_missed(results) for target in TARGETS + FLOORS))


if __name__ == "__main__":
    sys.exit(main())
