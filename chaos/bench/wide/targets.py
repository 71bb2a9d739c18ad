"""The speed that each row must reach."""

from dataclasses import dataclass

from results import Results
from rows import CELLS, ETCD, GO, LAST, NATS, PYTHON, SDKS, TYPESCRIPT, UNIBUS, Cell

# No row may fall below this share of the last release.
FLOOR = 0.9


@dataclass(frozen=True)
class Target:
    """A minimum for the ratio of two cells, or without `other` for the rate of one."""

    ours: Cell
    other: Cell | None
    least: float

    def cells(self) -> set[Cell]:
        return {self.ours, self.other or self.ours}

    def found(self, results: Results) -> float | None:
        """Returns the figure that the target bounds, if it was measured."""
        return results.ratio(self.ours, self.other) if self.other else results.score(self.ours)

    def is_missed(self, results: Results) -> bool:
        found = self.found(results)
        return found is not None and found < self.least


def beside(system: str, row: str, least: float, languages: tuple[str, ...] = SDKS) -> list[Target]:
    return [Target(Cell(language, row, UNIBUS), Cell(language, row, system), least) for language in languages]


def share_of(other: str, row: str, least: float) -> list[Target]:
    return [Target(Cell(language, row, UNIBUS), Cell(language, other, UNIBUS), least) for language in SDKS]


# These are gains over 0.4.0. Delete them when a later version becomes the last release, and the floor takes over.
GAINS = [
    *beside(LAST, "pipe", 1.5, (GO,)),
    *beside(LAST, "pipe-128", 2, (GO,)),
    # This ratio allows 250 bytes for a message of 128 B.
    *beside(LAST, "disk", 2.9, (GO,)),
    *beside(LAST, "keyed", 3),
    *beside(LAST, "relay", 2),
    *beside(LAST, "delay100", 5, (GO,)),
    # Single requests reach 1.2 to 1.4, and Go's concurrent ones 1.4. These leave room for the noise.
    *beside(LAST, "request1", 1.1),
    *beside(LAST, "request100", 1.2, (GO,)),
    *beside(LAST, "request100", 1.4, (PYTHON, TYPESCRIPT)),
    *beside(LAST, "replay1", 1.7, (GO,)),
    *beside(LAST, "distant", 20),
]
TARGETS = [
    *beside(NATS, "work", 0.5),
    *beside(NATS, "work-128", 0.5),
    *beside(NATS, "work-8k", 0.5, (PYTHON, TYPESCRIPT)),
    # Go reaches 0.47 here. Its worker hashes and decrypts each body, and does not fetch meanwhile.
    *beside(NATS, "work-8k", 0.4, (GO,)),
    *beside(NATS, "work-few", 0.5),
    *share_of("pub100", "ids100", 0.8),
    *share_of("pub-long", "ids-long", 0.8),
    # Keys are about as fast as etcd's. These leave room for the noise.
    *beside(ETCD, "put100", 0.8, (GO,)),
    *beside(ETCD, "get100", 0.8, (GO,)),
    # If any of the four workers does 12 of the 40 jobs, the rate is below this.
    *(Target(Cell(language, "share", UNIBUS), None, 40 / 12) for language in SDKS),
    *GAINS,
]
FLOORS = [
    Target(cell._replace(system=UNIBUS), cell, FLOOR)
    for cell in CELLS
    if cell.system == LAST and all(target.other != cell for target in TARGETS)
]
