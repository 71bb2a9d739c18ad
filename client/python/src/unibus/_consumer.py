"""Work queues: workers, batches, the backlog and dead letters."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from types import EllipsisType
from typing import final, overload

from . import _requests
from ._connection import Connection, Items, Opening, Reader, Resource
from ._engine import Fields, Item
from ._errors import DeadLetter, Error, RetryIn
from ._handlers import log_warning, outcome_of, run_handlers
from ._requests import encode, milliseconds, milliseconds_or_zero
from ._values import Job, Message, job_of, time_of

# The default for "all" is not None, which is also the result of a search that has found nothing.
Jobs = Job | Iterable[Job] | EllipsisType
Sequences = Iterable[int] | EllipsisType


@dataclass(frozen=True, slots=True)
class Backlog:
    """The numbers of a consumer's jobs that are not done."""

    undelivered: int
    running: int
    waiting: int
    """The jobs that wait for a retry."""
    dead: int
    set_aside: int = 0
    """The jobs from outside the membership, which the workers cannot decrypt."""


@dataclass(frozen=True, slots=True)
class DeadJob:
    """A dead letter."""

    subject: str
    sequence: int
    deliveries: int
    reason: str
    time: datetime
    """The time of the last failure, in UTC."""
    message: Message | None
    """None if the message has expired."""


class Consumer:
    """A work queue, which gives each message to one worker at a time until a worker acknowledges it."""

    def __init__(self, connection: Connection, names: Fields, settings: Fields) -> None:
        self._connection = connection
        self._names = names
        self._fields = names | settings

    async def run(
        self,
        handler: Callable[[Job], object],
        *,
        parallel: int = 1,
        timeout: float = 3600,
        until_empty: bool = False,
        prefetch: int | None = None,
        in_order: bool = False,
        content_max: int | None = None,
        stop: asyncio.Event | None = None,
        ready: asyncio.Event | None = None,
    ) -> None:
        """Calls `handler` for each job, and sets `ready` once the consumer exists.

        A handler that returns acknowledges its job. If it raises or exceeds `timeout`, the job is retried.
        `RetryIn` chooses the delay of that retry, and `DeadLetter` gives the job up.

        After `stop` is set, the running handlers finish and the call returns. Closing the bus has the same effect,
        within the timeout of `close`. If the call is cancelled or interrupted, the handlers get 10 s to finish, and a
        second cancellation or Ctrl-C ends that wait.

        `until_empty` waits for retries and for the consumer's limits. It raises if a job is left that waits for its
        key, or whose consumer is paused. `in_order` takes the jobs of a room one at a time, in order, so later jobs
        wait for one that is retried.

        The worker fetches ahead while its jobs are quick. `prefetch` limits the number of such jobs, and may be 0.

        A job that is a file of at most `content_max` bytes, by default 25 MiB, has the content as its body. Reading the
        body raises if the file is larger or its download has failed. With 0, no file is loaded.

        With asyncio, a handler is cancelled if it exceeds `timeout`, or if its job is lost to another worker. In
        `unibus.sync`, handlers run in threads, which nothing can interrupt. Until such a handler has ended, this worker
        starts neither its job again nor another one with the same key.
        """
        request = encode(
            "work",
            **self._fields,
            parallel=_requests.count("parallel", parallel),
            timeout_ms=milliseconds("timeout", timeout),
            until_empty=until_empty,
            prefetch=_requests.count("prefetch", prefetch, 0),
            in_order=in_order,
            content_max=_requests.count("content_max", content_max, 0),
        )
        await run_handlers(self._connection, request, handler, stop, ready, self._names["consumer"])

    def fetch(
        self, count: int, wait: float = 5, *, timeout: float = 3600, content_max: int | None = None
    ) -> Opening[Batch]:
        """Fetches up to `count` jobs, at most 256. The batch is empty if no job has come within `wait`.

        The leases of the jobs are renewed for up to `timeout`. `content_max` is that of `run`.
        A fetch that is cancelled or interrupted uses up no delivery.
        """
        request = encode(
            "fetch",
            **self._fields,
            count=_requests.count("count", count),
            wait_ms=milliseconds_or_zero("wait", wait),
            timeout_ms=milliseconds("timeout", timeout),
            content_max=_requests.count("content_max", content_max, 0),
        )
        return Opening(lambda: self._fetch(request), "fetch")

    async def _fetch(self, request: bytes) -> Batch:
        items = self._connection.items(request)
        tasks = {}
        try:
            while (item := await items.next()) and "ready" not in item[0]:
                if "task" in item[0]:
                    tasks[job_of(item)] = item[0]["task"]
                elif "warning" in item[0]:
                    log_warning(item[0]["warning"])
        except BaseException:
            # The library may have handed jobs over already, and would count their deliveries.
            items.stream.drain()
            items.close()
            raise
        return Batch(self._connection, items, tasks)

    async def ensure(self) -> None:
        """Creates the consumer or changes its settings, as `run` and `fetch` do, but takes no job."""
        await self._connection.call(encode("ensure_consumer", **self._fields))

    async def backlog(self) -> Backlog:
        """Counts the jobs that are not done, in all rooms of the consumer. It does not create the consumer."""
        fields, _ = await self._connection.call(encode("backlog", **self._names))
        return Backlog(**fields)

    def dead_letters(self, *, content_max: int | None = None) -> DeadLetters:
        """Iterates over the dead letters, with their messages. `content_max` is that of `run`."""
        limit = _requests.count("content_max", content_max, 0)
        return DeadLetters(self._connection, encode("dead_letters", **self._names, content_max=limit))

    async def retry_dead(self, sequences: Sequences = ...) -> int:
        """Has dead letters delivered again, by default all, and returns their number.

        Sequences that are no dead letters are skipped. A consumer over a wildcard takes no `sequences`.
        """
        return await self._change_dead("retry_dead", sequences)

    async def drop_dead(self, sequences: Sequences = ...) -> int:
        """Gives dead letters up for good, by default all, and returns their number. See `retry_dead`."""
        return await self._change_dead("drop_dead", sequences)

    async def _change_dead(self, op: str, sequences: Sequences) -> int:
        if sequences is None:
            raise TypeError(f"{op}: found None; expected sequences, or no argument for all dead letters")
        listed = None if isinstance(sequences, EllipsisType) else list(sequences)
        fields, _ = await self._connection.call(encode(op, **self._names, sequences=listed))
        return int(fields["count"])


@final
class DeadLetters(Reader[DeadJob]):
    """The dead letters of a consumer."""

    def _value_of(self, item: Item) -> DeadJob:
        fields, body = item
        dead = fields["dead"]
        message = fields["message"] and Message(fields["message"], body, fields)
        time = time_of(dead["failed_ms"])
        return DeadJob(dead["subject"], dead["sequence"], dead["deliveries"], dead["reason"], time, message)


class Loops:
    """Records which jobs the program's loops over a batch have finished."""

    def __init__(self) -> None:
        self._ended_turns: list[set[Job]] = []

    def begin(self, jobs: Iterable[Job]) -> Iterator[Job]:
        """Yields the jobs of one loop. The turn of a job ends when the loop asks for the next one."""
        ended: set[Job] = set()
        self._ended_turns.append(ended)
        for job in jobs:
            yield job
            ended.add(job)

    def have_finished(self, job: Job) -> bool:
        """A loop that was left early outweighs a complete one, which may only have logged or counted the jobs."""
        return bool(self._ended_turns) and all(job in ended for ended in self._ended_turns)


class JobSequence(Sequence[Job]):
    """The jobs of a batch, including the settled ones."""

    _jobs: list[Job]
    _loops: Loops

    def __iter__(self) -> Iterator[Job]:
        return self._loops.begin(self._jobs)

    def __reversed__(self) -> Iterator[Job]:
        return self._loops.begin(reversed(self._jobs))

    def __contains__(self, job: object) -> bool:
        # The inherited method would count as an iteration that was left early.
        return job in self._jobs

    def __len__(self) -> int:
        return len(self._jobs)

    @overload
    def __getitem__(self, index: int) -> Job: ...

    @overload
    def __getitem__(self, index: slice) -> list[Job]: ...

    def __getitem__(self, index: int | slice) -> Job | list[Job]:
        return self._jobs[index]


@final
class Batch(JobSequence, Resource):
    """Jobs that the program settles itself. Each method takes one job or several, and by default all open ones.

    A `with` block that ends normally acknowledges the open jobs whose turn in a loop over the batch has ended, and
    releases the others. If the block raises, they fail as the job of a handler would. They also fail if the block is
    cancelled, or if nothing refers to this object any more. Ctrl-C, `SystemExit` and closing the bus release them.

    If the cluster does not confirm a call, its jobs are no longer open, and may be delivered again.
    """

    def __init__(self, connection: Connection, items: Items, tasks: dict[Job, int]) -> None:
        self._connection = connection
        self._items = items
        self._jobs = list(tasks)
        self._loops = Loops()
        self._open = tasks

    def __repr__(self) -> str:
        return f"<Batch of {len(self)} jobs, {len(self._open)} open>"

    async def ack(self, jobs: Jobs = ...) -> None:
        """Acknowledges jobs, and returns once the cluster has recorded that."""
        await self._settle(jobs, {"outcome": "done"})

    async def retry(
        self, jobs: Jobs = ..., reason: str = "the worker asked for a retry", delay: float | None = None
    ) -> None:
        """Has jobs delivered again after `delay`, by default the consumer's."""
        outcome = outcome_of(RetryIn(delay or 0, reason))
        if delay is None:
            del outcome["delay_ms"]
        await self._settle(jobs, outcome)

    async def dead_letter(self, jobs: Jobs = ..., reason: str = "the worker gave the job up") -> None:
        """Makes dead letters of jobs."""
        await self._settle(jobs, outcome_of(DeadLetter(reason)))

    async def release(self, jobs: Jobs = ...) -> None:
        """Gives jobs back without counting their delivery."""
        await self._settle(jobs, {"outcome": "release"})

    async def _settle(self, jobs: Jobs, fields: Fields, timeout: float | None = None) -> None:
        if isinstance(jobs, EllipsisType):
            jobs = list(self._open)
        tasks = {job: self._task_of(job) for job in (jobs if isinstance(jobs, Iterable) else [jobs])}
        if not tasks:
            return

        # A job whose `retry` raises must not be acknowledged at the end of the block.
        for job in tasks:
            self._open.pop(job, None)
        request = encode("settle_jobs", tasks=list(tasks.values()), **fields)
        answer, _ = await self._connection.call(request, timeout=timeout)
        for warning in answer["warnings"]:
            log_warning(warning)

    def _task_of(self, job: Job) -> int:
        if not isinstance(job, Job):
            raise TypeError(f"settle a batch: found a value of type {type(job).__name__}; expected a Job")
        if job not in self._open:
            raise Error("INVALID", f"settle a batch: {job!r} is settled already, or belongs to another batch")
        return self._open[job]

    async def _leave(self, error: BaseException | None, timeout: float | None) -> None:
        try:
            if error is None:
                await self.ack([job for job in self._open if self._loops.have_finished(job)])
                await self.release()
            elif isinstance(error, (KeyboardInterrupt, SystemExit)):
                await self._settle(..., {"outcome": "release"}, timeout)
            else:
                # A cancellation counts, because it may be a timeout that one of the jobs causes each time.
                await self._settle(..., outcome_of(error), timeout)
        finally:
            self._items.close()
