"""Measures the drivers that `compare` has built, and fails if a new median is more than 10 % worse."""

import argparse
import json
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

TOLERANCE = 0.1
MEMORY = "peak memory, MiB"
# The nodes' window for one producer.
IN_FLIGHT = 1024


class Driver:
    """A driver that runs one request at a time, and skips the lines of earlier ones."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        assert process.stdin and process.stdout
        self.input = process.stdin
        self.output = process.stdout
        self.last_id = 0

    def begin(self, op: str, **fields: object) -> None:
        self.last_id += 1
        print(json.dumps({"id": self.last_id, "op": op, **fields}), file=self.input, flush=True)

    def read(self, kind: str, request: int | None = None) -> Any:
        for line in map(json.loads, self.output):
            if "error" in line:
                sys.exit(f"FAILED: {line}")
            if line["id"] == (request or self.last_id) and kind in line:
                return line[kind]
        sys.exit("FAILED: a driver has ended")

    def call(self, op: str, **fields: object) -> Any:
        self.begin(op, **fields)
        return self.read("ok")

    def stop(self, request: int) -> None:
        self.begin("cancel", target=request)
        self.read("ok", request)

    def create(self, *, encrypted: bool, stored: bool) -> str:
        room = f"bench.r{time.time_ns()}"
        self.call("ensure_room", room=room, encrypted=encrypted, stored=stored, signed=False, share_history=False)
        return room


def publish(driver: Driver, room: str, count: int) -> float:
    done = driver.call("publish_many", room=room, prefix="load", count=count, size=1024, in_flight=IN_FLIGHT)
    return count / float(done["seconds"])


def subscribe(driver: Driver, room: str) -> float:
    begun = time.monotonic()
    done = driver.call("subscribe", filter=room, start="earliest", until_end=True, quiet=True)
    return int(done["count"]) / (time.monotonic() - begun)


def work(driver: Driver, room: str, count: int) -> float:
    limits = {"timeout_ms": 60_000, "ack_wait_ms": 30_000, "retry_ms": 1000, "deliveries_max": 20}
    driver.begin("work", filter=room, consumer="workers", parallel=64, **limits)
    driver.read("item")
    begun = time.monotonic()
    for _ in range(count):
        driver.read("item")
    rate = count / (time.monotonic() - begun)
    driver.stop(driver.last_id)
    return rate


def request(driver: Driver, count: int) -> float:
    room = driver.create(encrypted=True, stored=False)
    driver.begin("serve", room=room, parallel=4)
    driver.read("item")
    service = driver.last_id
    begun = time.monotonic()
    for _ in range(count):
        driver.call("request", room=room, body="aGk=", timeout_ms=60_000)
    rate = count / (time.monotonic() - begun)
    driver.stop(service)
    return rate


def measure(program: Path, messages: int) -> dict[str, float]:
    figures = {}
    with subprocess.Popen([program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        driver = Driver(process)
        driver.call("connect")
        for kind in ("plaintext", "encrypted"):
            room = driver.create(encrypted=kind == "encrypted", stored=True)
            # The first messages open the publisher, and are not measured.
            publish(driver, room, IN_FLIGHT)
            figures[f"{kind} publishes/s"] = publish(driver, room, messages)
            figures[f"{kind} reads/s"] = subscribe(driver, room)
            figures[f"{kind} jobs/s"] = work(driver, room, messages // 10)
            driver.call("remove_room", room=room)
        figures["requests/s"] = request(driver, messages // 100)

        status = Path(f"/proc/{process.pid}/status").read_text()
        figures[MEMORY] = int(status.split("VmHWM:")[1].split()[0]) / 1024
    return figures


def compare(folder: Path, language: str, rounds: int, messages: int) -> bool:
    """Prints the medians of a language, and returns whether all are within the tolerance."""
    samples: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for number in range(rounds):
        # The sides take turns at going first, so that a change in the machine's load affects them alike.
        for side in ("old", "new") if number % 2 == 0 else ("new", "old"):
            for name, figure in measure(folder / f"{side}-{language}/driver", messages).items():
                samples[name][side].append(figure)

    passes = True
    for name, sides in samples.items():
        old = statistics.median(sides["old"])
        new = statistics.median(sides["new"])
        spread = (max(sides["old"]) - min(sides["old"])) / old
        is_worse = new > old * (1 + TOLERANCE) if name == MEMORY else new < old * (1 - TOLERANCE)
        passes = passes and not is_worse
        verdict = "  FAILED" if is_worse else ""
        print(f"{language:<11}{name:<22}{old:>9.0f}{new:>9.0f}{new / old:>7.2f}{spread:>12.0%}{verdict}", flush=True)
    return passes


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--messages", type=int, default=50_000)
    options = parser.parse_args()
    if options.rounds < 1 or options.messages < 100:
        parser.error("expected at least 1 round and 100 messages")

    languages = ("go", "python", "typescript")
    print(f"{'old':>42}{'new':>9}{'ratio':>7}{'old spread':>12}")
    passes = [compare(options.folder, language, options.rounds, options.messages) for language in languages]
    sys.exit(0 if all(passes) else f"FAILED: a median is more than {TOLERANCE:.0%} worse than the release's")


if __name__ == "__main__":
    main()
