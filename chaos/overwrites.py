#!/usr/bin/env python3
"""Overwrites ten keys of 60 kB, and checks that a node's files, descriptors and memory do not keep growing.

It uses one node of `unibus-node dev` from $BIN or target/release. The figures rise and fall with each checkpoint and
snapshot, so it compares peaks: the exit code is 1 if any sample exceeds 1.5 times the peak of the first round.
"""

import argparse
import http.client
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit

from dev_cluster import DevCluster

BIN = Path(os.environ.get("BIN", Path(__file__).resolve().parent.parent / "target/release")).resolve()
ROOM = "status"
KEYS = 10
VALUE_BYTES = 60_000
WRITERS = 8
GROWTH_MAX = 1.5
# Shorter than the time for which a node has two trees of a shard.
SAMPLE_SECONDS = 0.1
# Time in which the last checkpoint of a round ends, with the renewal of a tree that it may cause.
SETTLE_SECONDS = 2
MIB = 1 << 20

Figures = dict[str, int]


@contextmanager
def gate(folder: Path, environment: dict[str, str]) -> Iterator[tuple[str, str]]:
    """Creates the room and runs a gate. Yields its address, and a token that may write the keys."""
    unibusctl = str(BIN / "unibusctl")

    def run(*arguments: str) -> str:
        return subprocess.check_output([unibusctl, *arguments], cwd=folder, env=environment, text=True).strip()

    run("room", "create", ROOM, "--plaintext")
    (folder / "gate.toml").write_text('listen = "127.0.0.1:0"\n')
    token = run("gate", "token", "writer", "--write-keys", ROOM)
    with subprocess.Popen([unibusctl, "gate"], cwd=folder, env=environment, stdout=subprocess.PIPE, text=True) as child:
        try:
            assert child.stdout
            address = urlsplit(child.stdout.readline().strip()).netloc
            if not address:
                raise RuntimeError("the gate did not start")
            yield address, token
        finally:
            child.terminate()


def overwrite(address: str, token: str, count: int) -> None:
    with closing(http.client.HTTPConnection(address, timeout=120)) as connection:
        for _ in range(count):
            path = f"/rooms/{ROOM}/keys/k{random.randrange(KEYS)}"
            connection.request("PUT", path, os.urandom(VALUE_BYTES), {"Authorization": f"Bearer {token}"})
            response = connection.getresponse()
            body = response.read()
            if response.status >= 300:
                raise RuntimeError(f"PUT {path}: {response.status} {body!r}")


def sample(pid: int, data: Path) -> Figures:
    sizes = []
    for folder, _, names in os.walk(data):
        for name in names:
            with suppress(FileNotFoundError):
                sizes.append(Path(folder, name).stat().st_blocks * 512)
    resident_pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return {
        "files": len(sizes),
        "MiB of files": sum(sizes) // MIB,
        "descriptors": len(os.listdir(f"/proc/{pid}/fd")),
        "MiB of memory": resident_pages * os.sysconf("SC_PAGE_SIZE") // MIB,
    }


def run_round(cluster: DevCluster, address: str, token: str, count: int) -> list[Figures]:
    """Overwrites `count` values, and returns the samples from that time. The last one shows the node at rest."""
    node = cluster.state["nodes"][0]
    data = Path(node["dir"]) / "data"
    samples = []
    with ThreadPoolExecutor(WRITERS) as pool:
        writers = [pool.submit(overwrite, address, token, (count + n) // WRITERS) for n in range(WRITERS)]
        running = set(writers)
        while running:
            running = wait(running, SAMPLE_SECONDS).not_done
            samples.append(sample(node["pid"], data))
    for writer in writers:
        writer.result()

    time.sleep(SETTLE_SECONDS)
    return [*samples, sample(node["pid"], data)]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--overwrites", type=int, default=100_000, help="number of overwrites in all rounds")
    parser.add_argument("--rounds", type=int, default=10, help="the log reaches its full size in a round of 10,000")
    options = parser.parse_args()
    if not 2 <= options.rounds <= options.overwrites:
        parser.error("expected at least two rounds, and an overwrite for each")
    count = options.overwrites // options.rounds

    peaks: list[Figures] = []
    with tempfile.TemporaryDirectory() as home:
        environment = {"HOME": home, "PATH": os.environ["PATH"]}
        cluster = DevCluster(BIN, Path(home), environment, "--nodes", "1")
        with closing(cluster), gate(Path(home), environment) as (address, token):
            for number in range(1, options.rounds + 1):
                samples = run_round(cluster, address, token, count)
                peak = {name: max(figures[name] for figures in samples) for name in samples[0]}
                peaks.append(peak)
                line = ", ".join(f"{value} {name} (peak {peak[name]})" for name, value in samples[-1].items())
                print(f"after {number * count}: {line}", flush=True)

    growths = {name: max(peak[name] for peak in peaks[1:]) / first for name, first in peaks[0].items()}
    for name, growth in growths.items():
        print(f"{'ok' if growth <= GROWTH_MAX else 'FAILED'}: {name}: {growth:.2f} times the peak of the first round")
    return int(max(growths.values()) > GROWTH_MAX)


if __name__ == "__main__":
    sys.exit(main())
