"""Lets the drivers that `old-requests` has built call each other, while each SDK also reads the whole room.

The arguments are the drivers' folder and the SDKs, such as `old-go`. The first SDK creates the rooms.
"""

import base64
import os
import signal
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from compare import Driver

SDKS = tuple(sys.argv[2:])
# Consecutive requests of each caller.
COUNT = 20
TIMEOUT_SECONDS = 600


def same(what: str, found: object, expected: object) -> None:
    if found != expected:
        sys.exit(f"FAILED: {what}: found {found}, expected {expected}")


def connect(stack: ExitStack, folder: Path, sdk: str) -> Driver:
    environment = {**os.environ, "UNIBUS_CREDENTIALS_FILE": str(folder / f"{sdk}.credentials")}
    pipe = subprocess.PIPE
    process = subprocess.Popen([folder / sdk / "driver"], env=environment, stdin=pipe, stdout=pipe, text=True)
    driver = Driver(stack.enter_context(process))
    stack.callback(process.kill)
    driver.call("connect")
    return driver


def questions(caller: str) -> list[str]:
    return [f"{caller} {number}" for number in range(COUNT)]


def ask(driver: Driver, room: str, caller: str) -> None:
    for question in questions(caller):
        reply = driver.call("request", room=room, body=base64.b64encode(question.encode()).decode(), timeout_ms=60_000)
        same("an answer", base64.b64decode(reply["body"]).decode(), question.upper())


def witness(driver: Driver) -> set[tuple[str, str]]:
    """Checks that a subscriber reads each question and one answer. Returns the pairs that skipped a search."""
    expected = Counter(question for caller in SDKS for question in questions(caller))
    asked: set[str] = set()
    direct = {}
    answers: dict[tuple[str, str], str] = {}
    while asked != set(expected) or set(answers.values()) != asked:
        message = driver.read("item")["message"]
        same(f"the error of {message}", message.get("unreadable"), None)
        headers = message["headers"]
        body = base64.b64decode(message["body"] or "").decode()
        if "unibus-request" in headers:
            asked.add(body)
            if "unibus-direct" in headers:
                direct[headers["unibus-request"]] = message["user"]
        elif "unibus-reply" in headers:
            answers[headers["unibus-reply"], message["user"]] = body.lower()

    same("the questions that were handled twice", Counter(answers.values()) - expected, {})
    return {(direct[request], replier) for request, replier in answers if request in direct}


def check(drivers: dict[str, dict[str, Driver]], repliers: tuple[str, ...], *, encrypted: bool) -> None:
    """Lets all SDKs call one replier in turns, or several repliers at the same time."""
    owner = drivers["caller"][SDKS[0]]
    room = owner.create(encrypted=encrypted, stored=False)
    for sdk in SDKS[1:]:
        owner.call("add_member", room=room, user=sdk, role="member")
    services = [drivers["replier"][sdk] for sdk in repliers]
    subscribers = list(drivers["subscriber"].values())
    for driver in services:
        driver.begin("serve", room=room, parallel=1)
    for driver in subscribers:
        driver.begin("subscribe", filter=room, start="latest", until_end=False)
    for driver in services + subscribers:
        driver.read("item")

    # A subscriber whose output nobody reads would lose messages.
    with ThreadPoolExecutor(len(subscribers)) as reading, ThreadPoolExecutor(len(repliers)) as calling:
        witnesses = reading.map(witness, subscribers)
        try:
            list(calling.map(lambda sdk: ask(drivers["caller"][sdk], room, sdk), SDKS))
            pairs = set().union(*witnesses)
        except BaseException:
            for driver in subscribers:
                driver.input.close()
            raise

    direct = {(caller, replier) for caller in SDKS for replier in repliers}
    same("direct questions with a party that does not know them", pairs - direct, set())
    if len(repliers) == 1:
        same("the pairs that skipped a search", pairs, direct)
    for driver in services:
        driver.stop(driver.last_id)
    print(f"all call {', '.join(repliers)} ({'encrypted' if encrypted else 'plaintext'})", flush=True)


def main() -> None:
    signal.signal(signal.SIGALRM, lambda *_: sys.exit(f"FAILED: a message is missing after {TIMEOUT_SECONDS} s"))
    signal.alarm(TIMEOUT_SECONDS)
    with ExitStack() as stack:
        roles = ("caller", "replier", "subscriber")
        drivers = {role: {sdk: connect(stack, Path(sys.argv[1]), sdk) for sdk in SDKS} for role in roles}
        # The last release cannot read the envelopes of the new SDKs, so the two meet only in plaintext rooms.
        encrypted = len({sdk.split("-")[0] for sdk in SDKS}) == 1
        for sdk in SDKS:
            check(drivers, (sdk,), encrypted=encrypted)
        for kind in {encrypted, False}:
            check(drivers, SDKS, encrypted=kind)


if __name__ == "__main__":
    main()
