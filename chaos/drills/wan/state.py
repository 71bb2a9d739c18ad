"""The parts that check keys and locks under faults. Their clients are the Go program in `chaos/drills/state/client`."""

import json
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from faults import Faults
from lockers import Lockers, events_of
from parts import Figure, Settings
from wan_cluster import USERS, Cluster, Failed, Program, Room, wait_for

LOCKERS = 50


def build_client(cluster: Cluster) -> Path:
    client = cluster.folder / "state-client"
    module = Path(__file__).parent.parent / "state"
    if subprocess.run(["go", "build", "-o", client, "./client"], cwd=module, check=False).returncode != 0:
        raise Failed(f"go build has failed in {module}")
    return client


def create_room(cluster: Cluster, subject: str) -> Room:
    """Creates an encrypted room. From then on, each user's host runs its programs as a service without a disk."""
    for host in USERS:
        cluster.environments[host] = {}
    room = cluster.create_room(subject)
    for host in USERS:
        cluster.ctl(f"service new {subject}-{host} --room {subject}")
    for host in USERS:
        cluster.environments[host] = {"UNIBUS_CREDENTIALS_FILE": f"{subject}-{host}.credentials"}
    return room


def follow(cluster: Cluster, client: Path, room: Room) -> Program:
    """Starts a watch of all keys, and waits for its snapshot."""
    watcher = cluster.start("bob", f"{client} follow {room.subject}")
    wait_for("the watch to begin", lambda: events_of(watcher) or not watcher.is_running())
    return watcher


def check_nodes(cluster: Cluster) -> Iterator[Figure]:
    cluster.environments["alice"] = {}
    cluster.ctl("verify")
    panics = sum("panicked" in log.read_text() for log in cluster.folder.glob("*.err"))
    yield Figure("programs that panicked", panics, at_most=0)


def history(cluster: Cluster, _: Settings) -> Iterator[Figure]:
    """gets, puts and compare-and-sets under faults pass Porcupine, and falsified histories do not"""
    client = build_client(cluster)
    room = create_room(cluster, "history")
    faults = Faults(cluster, room)
    watcher = follow(cluster, client, room)
    recorders = [cluster.start(host, f"{client} record {room.subject}") for host in USERS]

    for fault in [*faults.kinds(), faults.step_all_clocks, faults.kill_leader, faults.isolate_leader]:
        faults.inject(fault)
    for program in [*recorders, watcher]:
        program.finish()

    files = " ".join(str(program.output) for program in [watcher, *recorders])
    counts = json.loads(cluster.start("alice", f"{client} check {files}").finish())
    yield Figure("faults", faults.count)
    for name, count in counts.items():
        yield Figure(name, count, at_least=1)
    yield from check_nodes(cluster)


def lockers(cluster: Cluster, _: Settings) -> Iterator[Figure]:
    """50 lockers increment a fenced counter under faults, while some die, stall or are cut off"""
    client = build_client(cluster)
    room = create_room(cluster, "counter")
    faults = Faults(cluster, room)
    watcher = follow(cluster, client, room)
    crowd = Lockers(cluster, client, room, faults)

    with ThreadPoolExecutor(LOCKERS) as pool:
        runs = [pool.submit(crowd.run, number) for number in range(LOCKERS)]
        kinds = faults.kinds()
        try:
            while faults.count < len(kinds) or not all(run.done() for run in runs):
                faults.inject(kinds[faults.count % len(kinds)])
                for run in filter(lambda run: run.done(), runs):
                    run.result()
        finally:
            crowd.abort()
    for run in runs:
        run.result()
    watcher.finish()

    yield Figure("faults", faults.count)
    yield from crowd.judge(watcher)
    yield from check_nodes(cluster)


STATE_PARTS: dict[str, Callable[[Cluster, Settings], Iterator[Figure]]] = {"lockers": lockers, "history": history}
