"""Sends 1,000 alerts through a gate that is killed twice, to a receiver that fails a third of the time.

They must arrive in order and complete. With the programs of the last release as a second argument, both gates run in
turn, and the current one must not be slower. Memory is only reported.
"""

import argparse
import http.client
import json
import random
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import Gate, Lab, Receiver, cluster, expect, forward, hook, request, until

ALERTS = 1_000
# Two runs of the same programs differ by about this much on a quiet machine.
TOLERANCE = 0.1
MEMORY = "peak memory, MiB"


def alert(number: int) -> str:
    labels = {"alertname": "DiskFull", "host": f"n{number}"}
    return json.dumps({"number": number, "status": "firing", "alerts": [{"status": "firing", "labels": labels}]})


def numbers(receiver: Receiver) -> list[int]:
    return [json.loads(post.body)["number"] for post in receiver.posts]


def await_alerts(receiver: Receiver, count: int) -> None:
    def have_arrived() -> bool:
        return len(receiver.posts) >= count and len({post.body for post in receiver.posts[:]}) >= count

    until(f"{count} alerts have arrived", have_arrived, 900)


def peak_mib(gate: Gate) -> float:
    status = Path(f"/proc/{gate.process.pid}/status").read_text()
    return int(status.split("VmHWM:")[1].split()[0]) / 1024


def send_alerts(gate: Gate) -> None:
    """Delivers each alert to the hook, again and again until it is stored."""
    for number in range(ALERTS):
        headers = {"Authorization": f"Bearer {gate.secret}", "Idempotency-Key": str(number)}

        def is_stored(body: bytes = alert(number).encode(), headers: dict[str, str] = headers) -> bool:
            try:
                return request(gate.port, "POST", "/hooks/alertmanager", body, headers)[0] == 200
            except (OSError, http.client.HTTPException):
                return False

        until(f"alert {number} is stored", is_stored)


def under_faults(lab: Lab, is_current: bool) -> dict[str, float]:
    lab.unibusctl("room", "create", "ops.faults")
    chance = random.Random(1)
    receiver = Receiver(lab, lambda: chance.random() >= 1 / 3)
    gate = Gate(lab, hook("alertmanager", "ops.faults") + forward("ops.faults", receiver.url, "body"))
    gate.await_forward("ops.faults")

    peaks = []
    begun = time.monotonic()
    with ThreadPoolExecutor() as pool:
        sending = pool.submit(send_alerts, gate)
        for third in (1, 2):
            await_alerts(receiver, ALERTS * third // 3)
            peaks.append(peak_mib(gate))
            gate.kill()
            gate.start()
        sending.result()
    await_alerts(receiver, ALERTS)
    seconds = time.monotonic() - begun
    peaks.append(peak_mib(gate))
    gate.stop()

    if is_current:
        arrived = numbers(receiver)
        steps = [later - earlier for earlier, later in zip([-1, *arrived], arrived, strict=False)]
        expect("no alert is passed over", [step for step in steps if step > 1], [])
        expect("the last alert arrives last", arrived[-1], ALERTS - 1)
        repeats = sum(step < 1 for step in steps)
        expect(f"only a kill repeats alerts ({len(arrived) - ALERTS} in all)", repeats <= 2, True)
    return {"alerts a second under faults": ALERTS / seconds, MEMORY: max(peaks)}


def without_faults(lab: Lab) -> dict[str, float]:
    lab.unibusctl("room", "create", "ops.backlog")
    lab.unibusctl("consumer", "put", "ops.backlog", "gate-out")
    gate = Gate(lab, hook("alertmanager", "ops.backlog"))
    begun = time.monotonic()
    send_alerts(gate)
    storing = time.monotonic() - begun
    gate.stop()

    receiver = Receiver(lab)
    gate = Gate(lab, forward("ops.backlog", receiver.url, "body"))
    await_alerts(receiver, 1)
    begun = time.monotonic()
    await_alerts(receiver, ALERTS)
    forwarding = time.monotonic() - begun
    gate.stop()
    return {"alerts a second stored": ALERTS / storing, "alerts a second forwarded": ALERTS / forwarding}


def measure(programs: Path, is_current: bool) -> dict[str, float]:
    with cluster(programs) as lab:
        return under_faults(lab, is_current) | without_faults(lab)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("current", type=Path, help="the directory with unibus-node and unibusctl")
    parser.add_argument("last", type=Path, nargs="?", help="the same for the last release")
    parser.add_argument("--rounds", type=int, default=3, help="the medians of this many rounds are compared")
    arguments = parser.parse_args()

    current = []
    last = []
    for _ in range(arguments.rounds):
        current.append(measure(arguments.current, is_current=True))
        if arguments.last:
            last.append(measure(arguments.last, is_current=False))

    worse = []
    for figure in current[0]:
        now = statistics.median(run[figure] for run in current)
        before = statistics.median(run[figure] for run in last) if last else None
        print(f"{figure:30} {now:8.1f}" + (f"   last release {before:8.1f}" if before else ""))
        if before and figure != MEMORY and now < before * (1 - TOLERANCE):
            worse.append(figure)
    if last:
        expect("no rate is lower than that of the last release", worse, [])


if __name__ == "__main__":
    main()
