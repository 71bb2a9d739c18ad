"""Reads the limits from docs/reference/limits.md."""

import re
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[3]
KIB, MIB = 1 << 10, 1 << 20
# Sizes are read as bytes, and times as milliseconds.
UNITS = {"": 1, "bytes": 1, "KiB": KIB, "MiB": MIB, "ms": 1, "s": 1000, "min": 60_000, "h": 3_600_000, "d": 86_400_000}
# The first heading of a table says whether its rows are limits on what a user brings.
IS_LIMIT = {"Maximum": True, "Minimum": True, "Kept": False, "Internal bound": False, "Timeout": False}
# The heading of the generated table, in which each new constant appears until somebody gives it a row elsewhere.
GENERATED = "Quantity"


@dataclass(frozen=True)
class Limit:
    constant: str
    file: str
    value: int
    is_minimum: bool

    def beyond(self) -> tuple[int, int]:
        """Returns the values that are one beyond the limit, and a hundred times beyond it."""
        return (self.value - 1, self.value // 100) if self.is_minimum else (self.value + 1, self.value * 100)

    def is_named(self, name: str) -> bool:
        """A name is that of the constant. Where that is not unique, ` in ` and the end of its file's path follow."""
        constant, _, file = name.partition(" in ")
        return constant == self.constant and self.file.endswith(file)


def is_bound(constant: str, description: str) -> bool:
    """Tells the limits in the generated table from its periods, defaults and fixed sizes."""
    first_words = ("Maximum", "Minimum", "Longest", "Shortest", "Highest", "Lowest")
    return constant.endswith(("_MAX", "_MIN")) or description.startswith(first_words)


def read_limits() -> list[Limit]:
    limits = []
    for table in re.findall(r"(?:^\|.*\n)+", (ROOT / "docs/reference/limits.md").read_text(), re.MULTILINE):
        (heading, *_), _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines())
        if heading not in (known := [*IS_LIMIT, GENERATED]):
            raise SystemExit(f"limits.md: found a table headed {heading!r}, expected one of {', '.join(known)}")
        for description, value, source in rows:
            constant, *file = re.findall("`(.*?)`", source)
            if is_bound(constant, description) if heading == GENERATED else IS_LIMIT[heading]:
                number, _, unit = value.partition(" ")
                size = int(number.replace(",", "")) * UNITS[unit]
                limits.append(Limit(constant, "".join(file), size, constant.endswith("_MIN")))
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


def memory_with_state(size: int) -> int:
    """Returns the memory that sizing.md asks for a node with `size` bytes of keys, locks and schedules."""
    stated = re.search(r"add (\d+) times their size", (ROOT / "docs/operating/sizing.md").read_text())
    if not stated:
        raise SystemExit("sizing.md: found no rule for the memory of keys, expected `add N times their size`")
    return MINIMUM_MEMORY + int(stated[1]) * size
