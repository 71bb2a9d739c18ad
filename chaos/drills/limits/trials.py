"""The kinds of trial. Each is a decorator that registers a function for a limit, and supplies the sizes to try."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from re import search

import page
from outcomes import Failed, Refused
from stage import USUAL, Setup, Stage

# A refusal takes milliseconds. This leaves time to build and send a hundred times the limit on a busy machine.
REFUSAL_SECONDS = 20
# Time for which a trial insists on adding to something that is full, if it does not reach a hundred times the limit.
INSIST_SECONDS = 5
# Time by which a wait may outlast its limit.
WAIT_SLACK_MS = 3000
# The refusals of a request or file as a whole, which may come before its items are counted.
TOO_LARGE = r"message length too large|the input exceeds the \d+ MiB limit"

Attempt = Callable[[Stage, int], object]
Measure = Callable[[Stage, int], int]
Add = Callable[[range], object]
Fill = Callable[[Stage], Add]


@dataclass(frozen=True)
class Trial:
    name: str
    subject: str
    # Returns what the trial has shown, or raises `Failed`.
    run: Callable[[Stage], str]
    setup: Setup = USUAL


TRIALS: list[Trial] = []
# The limits that the drill cannot reach, with the reason and the test that covers each.
UNREACHED: dict[str, str] = {}


def expect_refusal(attempt: Callable[[], object], what: str, words: str = "") -> None:
    began = time.monotonic()
    try:
        attempt()
    except Refused as refusal:
        if not search(words, str(refusal)):
            raise Failed(f"{what}: found the refusal {str(refusal)[:500]!r}, expected one with {words!r}") from None
    else:
        raise Failed(f"{what} was accepted")
    if (seconds := time.monotonic() - began) > REFUSAL_SECONDS:
        raise Failed(f"{what}: the refusal took {seconds:.0f} s, expected at most {REFUSAL_SECONDS} s")


def refuses(name: str, words: str, setup: Setup = USUAL) -> Callable[[Attempt], Attempt]:
    """The function brings one thing of the given size. One beyond the limit, the refusal matches `words`. A hundred times
    beyond, another limit may refuse first. Neither refusal changes a room."""

    def run(attempt: Attempt, stage: Stage) -> str:
        limit = page.value(name)
        just_beyond, far_beyond = page.find(name).beyond()
        attempt(stage, limit)
        before = stage.contents()
        expect_refusal(lambda: attempt(stage, just_beyond), f"{just_beyond:,}", words)
        expect_refusal(lambda: attempt(stage, far_beyond), f"{far_beyond:,}")
        if stage.contents()[: len(before)] != before:
            raise Failed("a refusal has changed a room")
        return f"takes {limit:,}, refuses {just_beyond:,} and {far_beyond:,}"

    def register(attempt: Attempt) -> Attempt:
        TRIALS.append(Trial(name, attempt.__module__, partial(run, attempt), setup))
        return attempt

    return register


def fills(name: str, words: str, setup: Setup = USUAL, at_once: Attempt | None = None) -> Callable[[Fill], Fill]:
    """The function returns another one, which adds the items with the given numbers to something that has room for only
    so many. Items beyond the limit are offered one by one, and each refusal matches `words`. A refused item takes
    no room, so the first refusal shows that a hundred times the limit cannot be reached in that way.

    Where one request or file can carry so many items, `at_once` brings them. That comes first, while there is room."""

    def run(fill: Fill, stage: Stage) -> str:
        limit = page.value(name)
        add = fill(stage)
        if at_once:
            expect_refusal(lambda: at_once(stage, 100 * limit), f"{100 * limit:,} at once", f"{words}|{TOO_LARGE}")
        add(range(limit))
        deadline = time.monotonic() + INSIST_SECONDS
        for number in range(limit, 100 * limit):
            expect_refusal(partial(add, range(number, number + 1)), f"item {number + 1:,}", words)
            if time.monotonic() > deadline:
                break
        return f"takes {limit:,}, refuses each up to {number + 1:,}" + (
            f", and {100 * limit:,} at once" if at_once else ""
        )

    def register(fill: Fill) -> Fill:
        TRIALS.append(Trial(name, fill.__module__, partial(run, fill), setup))
        return fill

    return register


def cuts(name: str, setup: Setup = USUAL) -> Callable[[Measure], Measure]:
    """The function asks for the given amount, and returns how much it got. That is the limit each time."""

    def run(measure: Measure, stage: Stage) -> str:
        limit = page.value(name)
        for asked in (limit, limit + 1, 100 * limit):
            if (found := measure(stage, asked)) != limit:
                raise Failed(f"asked for {asked:,} and got {found:,}, expected {limit:,}")
        return f"gives {limit:,} of {limit:,}, {limit + 1:,} and {100 * limit:,}"

    def register(measure: Measure) -> Measure:
        TRIALS.append(Trial(name, measure.__module__, partial(run, measure), setup))
        return measure

    return register


def waits(name: str) -> Callable[[Attempt], Attempt]:
    """The function waits in vain for the given number of milliseconds. It returns at the limit each time."""

    def run(wait: Attempt, stage: Stage) -> str:
        def measure(asked: int) -> None:
            began = time.monotonic()
            wait(stage, asked)
            if not -100 <= (found := 1000 * (time.monotonic() - began)) - limit <= WAIT_SLACK_MS:
                raise Failed(f"asked to wait for {asked:,} ms and waited for {found:,.0f}, expected {limit:,}")

        limit = page.value(name)
        # The first call starts the programs, so that the waits can share them.
        wait(stage, 1)
        with ThreadPoolExecutor() as threads:
            list(threads.map(measure, (limit, limit + 1, 100 * limit)))
        return f"waits {limit:,} ms of {limit:,}, {limit + 1:,} and {100 * limit:,}"

    def register(wait: Attempt) -> Attempt:
        TRIALS.append(Trial(name, wait.__module__, partial(run, wait)))
        return wait

    return register


def unreached(name: str, why: str, file: str, test: str) -> None:
    """Declares that the drill cannot reach a limit, and names the Rust test that covers it."""
    if f"fn {test}(" not in (page.ROOT / file).read_text():
        raise SystemExit(f"{name}: {file} has no test {test}")
    UNREACHED[name] = f"{why}; see {test} in {file}"
