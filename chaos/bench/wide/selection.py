"""Turns the words of --only into cells."""

import argparse

from report import PEER_ROWS, TOOL_CELLS
from rows import CELLS, IDS_LONG, LANGUAGES, LAST, LONG, PUB_LONG, QUICK, ROWS, SYSTEMS, UNIBUS, Cell
from targets import TARGETS


def cells_of(rows: list[str]) -> set[Cell]:
    return {cell for cell in CELLS if cell.row in rows}


QUICK_CELLS = cells_of([row.name for row in QUICK])
GROUPS = {
    "quick": ("all rows that run in every round", QUICK_CELLS),
    "targets": (
        "those of them that have a target, beside only the system that it names",
        QUICK_CELLS & {cell for target in TARGETS for cell in target.cells()},
    ),
    "page": (
        "those of them that docs/reference/performance.md shows, without the last release",
        {cell for cell in cells_of(PEER_ROWS) if cell.system != LAST} | set(TOOL_CELLS),
    ),
    "long": ("the rows that run once", cells_of([row.name for row in LONG])),
}


def describe() -> str:
    """Returns the help text about the words."""
    rows = {name: meaning for name, (meaning, _) in GROUPS.items()} | {name: row.title for name, row in ROWS.items()}
    lines = [f"languages: {', '.join(LANGUAGES)}", f"systems: {', '.join(SYSTEMS)}", "groups of rows, and rows:"]
    return "\n".join(lines + [f"  {name:<15}{meaning}" for name, meaning in rows.items()])


def parse(text: str) -> set[Cell]:
    """Returns the cells that match the named languages, rows and systems. If a kind is not named, all of it match."""
    words = set(text.split(","))
    if unknown := words - {*LANGUAGES, *SYSTEMS, *GROUPS, *ROWS}:
        raise argparse.ArgumentTypeError(f"found {min(unknown)!r}, expected a word that --help lists")
    if words & {IDS_LONG.name, PUB_LONG.name}:
        words |= {IDS_LONG.name, PUB_LONG.name}

    of_rows = cells_of(list(words)).union(*(GROUPS[word][1] for word in words & GROUPS.keys())) or set(CELLS)
    languages = words & set(LANGUAGES) or set(LANGUAGES)
    systems = (words & set(SYSTEMS) or set(SYSTEMS)) | {UNIBUS}
    cells = {cell for cell in of_rows if cell.language in languages and cell.system in systems}
    if not cells:
        raise argparse.ArgumentTypeError(f"no row of {text!r} runs in these languages; name another language, or none")
    return cells
