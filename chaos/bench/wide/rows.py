"""The rows of the benchmark: what each one times, in which languages, and beside which systems."""

from dataclasses import dataclass
from typing import NamedTuple

UNIBUS = "unibus"
LAST = "last"
NATS = "nats"
NATS_FSYNC = "nats-fsync"
ETCD = "etcd"
SYSTEMS = (UNIBUS, LAST, NATS, NATS_FSYNC, ETCD)

GO = "go"
PYTHON = "python"
TYPESCRIPT = "typescript"
SHELL = "shell"
SDKS = (GO, PYTHON, TYPESCRIPT)
LANGUAGES = (*SDKS, SHELL)

KIB = 1024
SMALL = 128
LARGE = 256 * KIB
FILE = 32 * KIB * KIB

# The systems beside which a row runs.
READS = (LAST, NATS)
WRITES = (LAST, NATS, NATS_FSYNC)


@dataclass(frozen=True)
class Backlog:
    """The messages that a row reads. The Go client adds what an earlier row has not left in the room."""

    room: str
    # Either enough messages for each second of a turn, or a fixed number.
    per_second: int = 0
    count: int = 0
    # The load that publishes them.
    load: str = "pipe"


@dataclass(frozen=True)
class Row:
    """One load with its parameters. Unless it has a backlog, it uses a new room with the row's name."""

    name: str
    title: str
    # The name of a load of the clients, or of a measurement in `turns.py`.
    load: str
    size: int = KIB
    # The number of callers, or of a worker's handlers.
    tasks: int = 1
    has_ids: bool = False
    has_keys: bool = False
    backlog: Backlog | None = None
    # A time limit that replaces --seconds.
    seconds: float = 0
    languages: tuple[str, ...] = SDKS
    beside: tuple[str, ...] = (LAST,)

    def systems(self, language: str) -> list[str]:
        """Returns the systems that run this row. Only the Go client is compared with etcd and NATS's fsync mode."""
        return [UNIBUS, *(name for name in self.beside if language == GO or name not in (NATS_FSYNC, ETCD))]


class Cell(NamedTuple):
    """One row in one language on one system."""

    language: str
    row: str
    system: str


# These backlogs last about a whole turn for the fastest worker on two cores, and half a turn for the fastest reader.
PIPED = Backlog("pipe", per_second=100_000)
PIPED_SMALL = Backlog("pipe-128", per_second=120_000)
PIPED_LARGE = Backlog("pipe-256k", per_second=500)
# Publishing these takes ten times as long as reading them.
AWAITED = Backlog("pub1", per_second=3_000, load="publish")

# Each round runs these rows in this order.
QUICK = [
    # These come first, while the nodes hold no other messages that they have yet to write.
    Row("disk1", "Store 128 B, published singly", "disk", SMALL, languages=(GO,),
        backlog=Backlog("disk1", count=500, load="publish")),
    Row("disk", "Store 128 B, pipelined", "disk", SMALL, languages=(GO,), backlog=Backlog("disk", count=10_000)),

    Row("pub1-128", "Publish 128 B, and await each message", "publish", SMALL, languages=(GO,)),
    Row("pub1", "Publish, and await each message", "publish", beside=WRITES),
    Row("pub100-128", "Publish 128 B from 100 tasks", "publish", SMALL, 100, languages=(GO,)),
    Row("pub100", "Publish from 100 tasks", "publish", tasks=100, beside=WRITES),
    Row("ids100", "Publish with ids from 100 tasks", "publish", tasks=100, has_ids=True, beside=WRITES),
    Row("pipe-128", "Publish 128 B with 1,000 messages in flight", "pipe", SMALL),
    Row("pipe", "Publish with 1,000 messages in flight", "pipe", beside=WRITES),
    Row("pipe-256k", "Publish 256 KiB with 32 messages in flight", "pipe", LARGE),
    Row("rooms100", "Publish to 100 rooms, with a task for each", "rooms", tasks=100),
    Row("live1", "Publish, and await the delivery", "live", beside=WRITES),
    Row("fanout", "Deliver to five subscribers", "fanout", languages=(GO,), beside=WRITES),
    Row("delay100", "Delay messages by 100 ms, from 100 tasks", "delay", SMALL, 100, languages=(GO,), beside=WRITES),

    Row("replay-128", "Replay pipelined messages of 128 B", "replay", SMALL, backlog=PIPED_SMALL),
    Row("replay", "Replay pipelined messages", "replay", backlog=PIPED, beside=READS),
    Row("replay-256k", "Replay pipelined messages of 256 KiB", "replay", LARGE, backlog=PIPED_LARGE),
    Row("replay1", "Replay messages that were published singly", "replay", backlog=AWAITED, beside=READS),

    Row("work", "Worker with default options", "work", backlog=PIPED, beside=WRITES),
    Row("work-128", "Worker with jobs of 128 B", "work", SMALL, backlog=PIPED_SMALL, beside=(NATS,)),
    Row("work-8k", "Worker with jobs of 8 KiB", "work", 8 * KIB,
        backlog=Backlog("work-8k", per_second=15_000), beside=(NATS,)),
    Row("work-few", "Worker that starts with only 5,000 jobs of 500 B", "work", 500,
        backlog=Backlog("work-few", count=5_000), beside=(NATS,)),
    Row("work1", "Worker with jobs that were published singly", "work", backlog=AWAITED),
    Row("keyed", "Worker with 16 handlers and 100 ordering keys", "work", tasks=16, has_keys=True,
        backlog=Backlog("keyed", per_second=40_000), beside=READS),
    Row("relay", "Worker that publishes a result with an id", "relay",
        backlog=Backlog("pipe", per_second=5_000), beside=WRITES),
    Row("relay100", "Worker that publishes results, with 100 handlers", "relay", tasks=100,
        backlog=Backlog("pipe", per_second=30_000)),

    Row("request1-128", "Request of 128 B", "request", SMALL, languages=(GO,)),
    Row("request1", "Request, and await each reply", "request", beside=READS),
    Row("request1-256k", "Request of 256 KiB", "request", LARGE),
    Row("request100", "Request from 100 tasks", "request", tasks=100, beside=READS),

    Row("put1", "Put a key", "put", SMALL, beside=(*WRITES, ETCD)),
    Row("put100", "Put keys from 100 tasks", "put", SMALL, 100, beside=(*WRITES, ETCD)),
    Row("get1", "Get a key", "get", SMALL, beside=(*READS, ETCD)),
    Row("get100", "Get keys from 100 tasks", "get", SMALL, 100, beside=(*READS, ETCD)),
    Row("watch1", "Put a key, and await the watcher", "watch", SMALL, beside=(*WRITES, ETCD)),
    Row("lock1", "Take and release a lock", "lock", languages=(GO,), beside=(LAST, ETCD)),

    Row("upload", "Upload a file of 32 MiB", "upload", FILE, beside=WRITES),
    Row("download", "Download a file of 32 MiB", "download", FILE, beside=READS),

    Row("gate1", "Publish through the HTTP gate, on one connection", "gate", languages=(GO,)),
    Row("gate100", "Publish through the HTTP gate, on 100 connections", "gate", tasks=100, languages=(GO,)),
    Row("cold", "Start a program that publishes once", "cold", SMALL, languages=LANGUAGES),
    Row("lines-128", "`unibusctl pub --lines` with 128 B", "lines", SMALL, languages=(SHELL,)),
    Row("lines", "`unibusctl pub --lines`", "lines", languages=(SHELL,)),
    Row("sublines-128", "`unibusctl sub --lines` with 128 B", "sublines", SMALL, languages=(SHELL,),
        backlog=Backlog("lines-128", per_second=100_000)),
    Row("sublines", "`unibusctl sub --lines`", "sublines", languages=(SHELL,),
        backlog=Backlog("lines", per_second=100_000)),
]  # fmt: skip

# The following rows take long, and run only once.
SHARE = Row(
    "share", "Four workers share 40 jobs of a second", "share", backlog=Backlog("share", count=40), seconds=15,
    beside=(),
)  # fmt: skip
# A worker needs seconds to start on these links. The time limit keeps that a small part of a slow worker's turn.
DISTANT = Row(
    "distant", "Worker with nodes 80 ms apart", "work", backlog=Backlog("distant", count=2_000), seconds=15
)  # fmt: skip
# These two alternate, with the time limits as the lengths of their turns.
IDS_LONG = Row("ids-long", "Publish with ids for minutes", "publish", tasks=100, has_ids=True, seconds=5, beside=())
PUB_LONG = Row("pub-long", "Publish without ids in between", "publish", tasks=100, seconds=0.5, beside=())
LONG = [SHARE, DISTANT, IDS_LONG, PUB_LONG]

ROWS = {row.name: row for row in QUICK + LONG}
CELLS = [
    Cell(language, row.name, system)
    for language in LANGUAGES
    for row in ROWS.values()
    if language in row.languages
    for system in row.systems(language)
]
