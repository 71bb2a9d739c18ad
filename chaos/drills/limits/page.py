"""Reads the limits from docs/reference/limits.md."""

import re
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[3]
KIB, MIB = 1 << 10, 1 << 20
# Sizes are read as bytes, and times as milliseconds.
UNITS = {"": 1, "bytes": 1, "KiB": KIB, "MiB": MIB, "ms": 1, "s": 1000, "min": 60_000, "h": 3_600_000, "d": 86_400_000}
# The first heading of a table says whether its rows are limits on what a user brings.
IS_LIMIT = {"Maximum": True, "Kept": False, "Timeout": False, "Quantity": False}


@dataclass(frozen=True)
class Limit:
    constant: str
    file: str
    value: int

    def is_named(self, name: str) -> bool:
        """A name is that of the constant. Where that is not unique, ` in ` and the end of its file's path follow."""
        constant, _, file = name.partition(" in ")
        return constant == self.constant and self.file.endswith(file)


def read_limits() -> list[Limit]:
    limits = []
    for table in re.findall(r"(?:^\|.*\n)+", (ROOT / "docs/reference/limits.md").read_text(), re.MULTILINE):
        headings, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines())
        if headings[0] not in IS_LIMIT:
            raise SystemExit(f"limits.md: found a table headed {headings[0]!r}, expected one of {', '.join(IS_LIMIT)}")
        for _, value, source in rows if IS_LIMIT[headings[0]] else []:
            number, _, unit = value.partition(" ")
            constant, *file = re.findall("`(.*?)`", source)
            limits.append(Limit(constant, "".join(file), int(number.replace(",", "")) * UNITS[unit]))
    return limits


LIMITS = read_limits()


def find(name: str) -> Limit:
    found = [limit for limit in LIMITS if limit.is_named(name)]
    if len(found) != 1:
        raise SystemExit(f"limits.md: found {len(found)} limits named {name}, expected one")
    return found[0]


def value(name: str) -> int:
    return find(name).value


def host_memory() -> tuple[int, int]:
    """Returns the recommended and the minimum memory of a node's host in bytes, as the installation guide states them."""
    stated = re.search(r"\| Memory \| (\d+) GiB; at least (\d+) MiB", (ROOT / "docs/operating/install.md").read_text())
    if not stated:
        raise SystemExit("install.md: found no row `Memory` with a recommended and a minimum size")
    return int(stated[1]) << 30, int(stated[2]) * MIB


RECOMMENDED_MEMORY, MINIMUM_MEMORY = host_memory()
