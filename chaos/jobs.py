#!/usr/bin/env python3
"""Measures the rate of healthy jobs behind 100,000 that cannot be done, against their rate without those.

It uses `unibus-node dev` from $BIN or target/release, and the Python SDK with the library beside it or in
$UNIBUS_LIBRARY. The time of a worker includes its start and its way past the other jobs. The exit code is 1 if a ratio
of medians is below 0.5, or if the ordinary work queue has less than 0.9 of its rate with the programs in $OLD_BIN.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

ROOT = Path(__file__).resolve().parent.parent
BIN = Path(os.environ.get("BIN", ROOT / "target/release")).resolve()
HEALTHY_KEYS = 1_000
# `pub --lines` gives all messages the same headers. This program takes the key of each from a line of its input.
PUBLISH_KEYS = """
import sys, unibus
room = unibus.sync.connect().room(sys.argv[1])
for pending in [room.enqueue("job", headers={"key": key}) for key in sys.stdin.read().split()]:
    pending.result()
"""


class Site:
    """The programs of one version, with a folder in which their cluster runs."""

    def __init__(self, programs: Path, home: str) -> None:
        self.home = home
        self.environment = {
            "HOME": home,
            "PATH": f"{programs}:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT / "client/python/src"),
            "UNIBUS_LIBRARY": os.environ.get("UNIBUS_LIBRARY", str(BIN / "libunibus.so")),
        }

    def run(self, command: list[str], text: str = "", service: str = "", code: int = 0) -> str:
        credentials = {"UNIBUS_CREDENTIALS_FILE": f"{service}.credentials"} if service else {}
        environment = self.environment | credentials
        done = subprocess.run(
            command, input=text, cwd=self.home, env=environment, text=True, capture_output=True, check=False
        )
        if done.returncode != code:
            raise RuntimeError(f"{command} exited with {done.returncode}: {done.stderr}")
        return done.stdout

    def ctl(self, arguments: str, text: str = "", service: str = "", code: int = 0) -> str:
        return self.run(["unibusctl", *arguments.split()], text, service, code)

    def work(self, room: str, count: int, service: str = "") -> float:
        """Consumes `count` jobs, and returns their number per second."""
        os.sync()
        began = time.monotonic()
        jobs = self.ctl(f"consume {room} work --lines --count {count}", service=service)
        took = time.monotonic() - began
        if jobs != "job\n" * count:
            raise RuntimeError(f"the worker of {room} has not printed {count} jobs")
        return count / took


@contextmanager
def cluster(programs: Path) -> Iterator[Site]:
    """Runs a cluster without `dev --control`, which earlier releases lack."""
    with tempfile.TemporaryDirectory() as home:
        site = Site(programs, home)
        log = Path(home, "dev.log")
        with log.open("w") as file:
            nodes = subprocess.Popen(["unibus-node", "dev"], cwd=home, env=site.environment, stdout=file, stderr=file)
        try:
            while "ready after" not in log.read_text():
                if nodes.poll() is not None:
                    raise RuntimeError(log.read_text())
                time.sleep(0.1)
            yield site
        finally:
            nodes.terminate()
            nodes.wait()


def late_worker(site: Site, count: int, has_obstacle: bool) -> float:
    """A service joins an encrypted room, whose earlier jobs it cannot read."""
    name = f"late-{int(has_obstacle)}"
    site.ctl(f"room create {name}")
    if has_obstacle:
        site.ctl(f"pub {name} --lines", "earlier\n" * count)
    site.ctl(f"service new {name} --room {name}")
    site.ctl(f"pub {name} --lines", "job\n" * count)
    site.ctl(f"consumer put {name} work --from earliest", service=name)
    return site.work(name, count, name)


def failing_key(site: Site, count: int, has_obstacle: bool) -> float:
    """Every other job has a key whose first job has failed."""
    room = f"keys-{int(has_obstacle)}"
    site.ctl(f"room create {room} --plaintext")
    site.ctl(f"consumer put {room} work --key key --retry 1h")
    if has_obstacle:
        site.ctl(f"pub {room} first -H key:failing")
        site.ctl(f"consume {room} work --until-empty -- false", code=3)
    other = "failing" if has_obstacle else ""
    keys = "\n".join(f"{other} {job % HEALTHY_KEYS}" for job in range(count))
    site.run([sys.executable, "-B", "-c", PUBLISH_KEYS, room], keys)
    return site.work(room, count)


def ordinary_queue(programs: Path, count: int) -> float:
    with cluster(programs) as site:
        return float(json.loads(site.ctl(f"bench work --count {count} --json"))["messages_per_second"])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=100_000, help="number of healthy jobs, and of the others")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    old = os.environ.get("OLD_BIN")
    if not old:
        print("SKIPPED: the comparison with the last release (OLD_BIN is not set)")

    rates: dict[tuple[str, float], dict[bool, list[float]]] = defaultdict(lambda: defaultdict(list))
    for number in range(options.rounds):
        for is_tested in (number % 2 == 0, number % 2 == 1):
            with cluster(BIN) as site:
                rates["behind unreadable jobs", 0.5][is_tested].append(late_worker(site, options.jobs, is_tested))
                rates["beside a failing key", 0.5][is_tested].append(failing_key(site, options.jobs, is_tested))
            if old:
                rate = ordinary_queue(BIN if is_tested else Path(old).resolve(), options.jobs)
                rates["against the last release", 0.9][is_tested].append(rate)

    has_failed = False
    for (name, least), found in rates.items():
        tested = median(found[True])
        usual = median(found[False])
        has_failed |= tested < least * usual
        print(f"{name}: {tested:,.0f} of {usual:,.0f} jobs/s, a ratio of {tested / usual:.2f} (at least {least})")
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
