"""Prints the medians, the tables of docs/reference/performance.md, and the verdicts."""

from collections.abc import Iterable

from results import Results
from rows import CELLS, ETCD, GO, NATS, NATS_FSYNC, PYTHON, ROWS, SDKS, SHELL, TYPESCRIPT, UNIBUS, Cell
from targets import FLOOR, FLOORS, TARGETS, Target

# The rows of the page's tables. Each row of the first is also in the second.
PROGRAM_ROWS = ["pub1", "pub100", "ids100", "pipe", "replay1", "work", "keyed", "relay", "request1", "request100"]
PROGRAM_ROWS += ["put1", "get1"]
PEER_ROWS = [name for name, row in ROWS.items() if not name.startswith("work-") and {NATS, ETCD} & set(row.beside)]
TOOL_CELLS = [
    Cell(GO, "gate1", UNIBUS),
    Cell(GO, "gate100", UNIBUS),
    Cell(SHELL, "cold", UNIBUS),
    Cell(SHELL, "lines", UNIBUS),
    Cell(SHELL, "sublines", UNIBUS),
]


def show(value: float | None) -> str:
    """Formats a figure with three significant digits."""
    return "" if value is None else f"{float(f'{value:.3g}'):,.10g}"


def show_ratio(value: float | None) -> str:
    return "" if value is None else f"{value:.2f}" if value >= 0.1 else f"{value:.3f}"


def show_cpu(results: Results, cell: Cell) -> str:
    return " + ".join(map(show, results.cpu_microseconds(cell))) if results.of(cell) else ""


def print_medians(results: Results) -> None:
    form = "{:<11}{:<14}{:<11}{:>7}{:>12}{:>22}  {}"
    print("CPU is that of the client + that of the servers for one operation. A ratio above 1 means unibus is better.")
    print(form.format("language", "row", "system", "rounds", "per second", "CPU, µs", "unibus to this system"))
    for cell in CELLS:
        score = results.score(cell)
        if score is None:
            continue
        figures = [show(score), show_cpu(results, cell)]
        if ROWS[cell.row].load == "disk":
            figures = [f"{show(1 / score)} B", ""]
        ours = cell._replace(system=UNIBUS)
        ratios = results.ratios(ours, cell) if cell != ours else []
        ratio = show_ratio(results.ratio(ours, cell)) if ratios else ""
        if len(ratios) > 1:
            ratio += f" ({show_ratio(min(ratios))} to {show_ratio(max(ratios))})"
        print(form.format(*cell, len(results.of(cell)), *figures, ratio).rstrip())


def print_table(name: str, headings: list[str], lines: Iterable[list[str]]) -> None:
    """Prints the lines that have a figure, between the markers that the table has in the page."""
    measured = [line for line in lines if any(line[1:])]
    if not measured:
        return
    print(f"\n<!-- wide: {name} -->\n")
    print("| " + " | ".join(headings) + " |\n" + "|---" * len(headings) + "|")
    for line in measured:
        print("| " + " | ".join(line) + " |")
    print(f"\n<!-- end of {name} -->")


def print_tables(results: Results) -> None:
    def program_line(row: str) -> list[str]:
        return [ROWS[row].title, *(show(results.score(Cell(language, row, UNIBUS))) for language in SDKS)]

    def peer_line(row: str) -> list[str]:
        rates = [results.score(Cell(GO, row, system)) for system in (UNIBUS, NATS, NATS_FSYNC, ETCD)]
        ratios = [results.ratio(Cell(name, row, UNIBUS), Cell(name, row, NATS)) for name in (GO, PYTHON, TYPESCRIPT)]
        cpu = show_cpu(results, Cell(GO, row, UNIBUS))
        return [ROWS[row].title, *map(show, rates), " / ".join(filter(None, map(show_ratio, ratios))), cpu]

    print_table("programs", ["Operations per second", "Go", "Python", "TypeScript"], map(program_line, PROGRAM_ROWS))
    systems = ["unibus", "NATS", "NATS with fsync", "etcd"]
    headings = ["Operations per second", *systems, "Ratio to NATS in Go / Python / TypeScript", "CPU, µs"]
    print_table("peers", headings, map(peer_line, PEER_ROWS))
    tools = ([ROWS[cell.row].title, show(results.score(cell))] for cell in TOOL_CELLS)
    print_table("tools", ["Operation", "Per second"], tools)


def print_verdict(results: Results, target: Target) -> None:
    ours = target.ours
    unit = "per second"
    if target.other:
        unit = f"times {target.other.system if target.other.row == ours.row else target.other.row}"
    found = f"{show_ratio(target.found(results))} {unit}"
    verdict = "  MISSED" if target.is_missed(results) else ""
    print(f"{ours.language:<11}{ours.row:<14}{found:<22}expected at least {target.least:.3g}{verdict}")


def print_verdicts(results: Results) -> None:
    print()
    judged = [target for target in TARGETS if target.found(results) is not None]
    floors = [target for target in FLOORS if target.found(results) is not None]
    fallen = [target for target in floors if target.is_missed(results)]
    for target in judged + fallen:
        print_verdict(results, target)
    print(f"{len(judged)} of {len(TARGETS)} targets were measured.")
    print(f"{len(floors)} of {len(FLOORS)} other rows were measured, and {len(fallen)} are below {FLOOR} times last.")
