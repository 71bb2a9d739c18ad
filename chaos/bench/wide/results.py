"""The raw measurements, their file, and the medians that follow from them."""

import json
from collections import defaultdict
from dataclasses import asdict, astuple, dataclass
from pathlib import Path
from statistics import median

from rows import Cell


@dataclass(frozen=True)
class Measurement:
    """The operations of one turn, with the time and the CPU time that they took."""

    count: int
    seconds: float
    client_cpu_seconds: float
    server_cpu_seconds: float
    # Only the rows that measure space have this.
    stored_bytes: int = 0

    def __add__(self, other: "Measurement") -> "Measurement":
        return Measurement(*(ours + theirs for ours, theirs in zip(astuple(self), astuple(other), strict=True)))

    def score(self) -> float:
        """Returns the operations per second, or per stored byte, so more is always better."""
        return self.count / (self.stored_bytes or self.seconds)


class Results:
    """The measurements in a file of JSON lines. Turns of one cell in one round count as one measurement."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._rounds: dict[Cell, dict[int, Measurement]] = defaultdict(dict)
        path.touch()
        for line in path.read_text().splitlines():
            fields = json.loads(line)
            cell = Cell(*(fields.pop(name) for name in Cell._fields))
            number = fields.pop("round")
            self._remember(number, cell, Measurement(**fields))

    def next_round(self) -> int:
        return 1 + max((number for rounds in self._rounds.values() for number in rounds), default=0)

    def add(self, number: int, cell: Cell, measurement: Measurement) -> None:
        """Appends a measurement to the file at once, so that an interrupted run loses nothing."""
        with self._path.open("a") as file:
            print(json.dumps({"round": number} | cell._asdict() | asdict(measurement)), file=file)
        self._remember(number, cell, measurement)

    def of(self, cell: Cell) -> list[Measurement]:
        return list(self._rounds[cell].values())

    def score(self, cell: Cell) -> float | None:
        found = self.of(cell)
        return median(measurement.score() for measurement in found) if found else None

    def cpu_microseconds(self, cell: Cell) -> tuple[float, float]:
        """Returns the CPU time of the client and of the servers for one operation of a cell that was measured."""
        client = median(found.client_cpu_seconds / found.count for found in self.of(cell))
        servers = median(found.server_cpu_seconds / found.count for found in self.of(cell))
        return client * 1e6, servers * 1e6

    def ratios(self, ours: Cell, other: Cell) -> list[float]:
        """Divides two cells round by round, which cancels slow changes in the machine's speed."""
        theirs = self._rounds[other]
        rounds = self._rounds[ours].items()
        return [found.score() / theirs[number].score() for number, found in rounds if number in theirs]

    def ratio(self, ours: Cell, other: Cell) -> float | None:
        ratios = self.ratios(ours, other)
        return median(ratios) if ratios else None

    def _remember(self, number: int, cell: Cell, measurement: Measurement) -> None:
        rounds = self._rounds[cell]
        rounds[number] = rounds[number] + measurement if number in rounds else measurement
