"""Decides the order of the turns, starts their clusters, and records each measurement."""

import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import wan_cluster
from clients import Client
from clusters import Cluster, DistantCluster, Failed, on_loopback
from network import Unavailable
from results import Measurement, Results
from rows import DISTANT, IDS_LONG, LANGUAGES, PUB_LONG, QUICK, SDKS, SHARE, SYSTEMS, UNIBUS, Cell, Row
from turns import Turns

# `DevCluster` raises RuntimeError, and the clock of a process that has ended OSError.
FAILURES = (Failed, wan_cluster.Failed, RuntimeError, OSError)
# Five minutes of messages would take 40 GB, so their rooms keep only this much.
RETAINED = "256MiB"


@dataclass
class Rounds:
    programs: Path
    results: Results
    seconds: float
    is_plaintext: bool
    perf: Path | None
    failures: list[str] = field(default_factory=list)

    def run_quick(self, cells: set[Cell]) -> None:
        """Runs one round. Each language gets new clusters, so that none is busy with much earlier data."""
        number = self.results.next_round()
        for language in LANGUAGES:
            self._take_turns(number, {cell for cell in cells if cell.language == language}, QUICK, on_loopback)

    def run_long(self, cells: set[Cell], id_minutes: float) -> None:
        number = self.results.next_round()
        self._take_turns(number, cells, [SHARE], on_loopback)
        try:
            self._take_turns(number, cells, [DISTANT], DistantCluster)
        except Unavailable as reason:
            print(f"SKIPPED: the wide benchmark with distant nodes ({reason})")
        if languages := [language for language in SDKS if Cell(language, IDS_LONG.name, UNIBUS) in cells]:
            with self._reporting(IDS_LONG.name), self._started({UNIBUS}, on_loopback) as turns:
                self._publish_ids(number, turns, languages, id_minutes * 60)

    def _take_turns(self, number: int, cells: set[Cell], rows: list[Row], new: Callable[[str, Path], Cluster]) -> None:
        # The systems of a row follow each other closely, and swap their order from round to round.
        systems = SYSTEMS if number % 2 else SYSTEMS[::-1]
        order = [(Cell(name, row.name, system), row) for row in rows for name in LANGUAGES for system in systems]
        order = [(cell, row) for cell, row in order if cell in cells]
        if not order:
            return
        with self._reporting("the clusters"), self._started({cell.system for cell, _ in order}, new) as turns:
            for cell, row in order:
                with self._reporting(" ".join(cell)):
                    self._record(number, cell, turns.measure(turns.clusters[cell.system], cell.language, row))

    def _publish_ids(self, number: int, turns: Turns, languages: list[str], seconds: float) -> None:
        """The languages take turns at adding ids to one room. A brief turn without ids follows each of them."""
        cluster = turns.clusters[UNIBUS]
        with ExitStack() as stack:
            clients = {}
            for language in languages:
                for row in (IDS_LONG, PUB_LONG):
                    client = Client(cluster, language, turns.turn(cluster, language, row))
                    clients[Cell(language, row.name, UNIBUS)] = stack.enter_context(closing(client))
            for row in (IDS_LONG, PUB_LONG):
                cluster.call(["unibusctl", "room", "update", row.name, "--retain-bytes", RETAINED, "--yes"])

            while seconds > 0:
                for cell, client in clients.items():
                    self._record(number, cell, client.measure(cluster.pids))
                seconds -= IDS_LONG.seconds * len(languages)

    @contextmanager
    def _started(self, systems: set[str], new: Callable[[str, Path], Cluster]) -> Iterator[Turns]:
        with ExitStack() as stack:
            clusters = {system: stack.enter_context(new(system, self.programs)) for system in systems}
            turns = Turns(clusters, self.seconds, self.is_plaintext, self.perf)

            def start(cluster: Cluster) -> None:
                cluster.start_servers()
                turns.create(cluster, "cold")

            with ThreadPoolExecutor() as pool:
                list(pool.map(start, clusters.values()))
            yield turns

    @contextmanager
    def _reporting(self, step: str) -> Iterator[None]:
        """Reports a failure, and lets the later steps run."""
        try:
            yield
        except FAILURES as failure:
            self.failures.append(f"FAILED: {step}: {failure}")
            print(self.failures[-1], file=sys.stderr)

    def _record(self, number: int, cell: Cell, found: Measurement) -> None:
        self.results.add(number, cell, found)
        rate = found.count / found.seconds
        print(f"round {number}: {' '.join(cell)}: {found.count:,} at {rate:,.1f}/s", file=sys.stderr)
