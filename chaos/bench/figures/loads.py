"""The loads that `run` puts on a cluster of three nodes. Each returns the figures of one run."""

import json
import os
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[2] / "lib"))
from dev_cluster import DevCluster

BIN = Path(os.environ.get("BIN", Path(__file__).resolve().parents[3] / "target/release")).resolve()
FULL = "--publishers 8 --in-flight 128 --for 6s"
MIB = 1 << 20
TICKS = os.sysconf("SC_CLK_TCK")
# Seconds between runs, so that none pays for the one before: the kernel writes out, the nodes prepare files of their log.
PAUSE = 3


class Cluster:
    """Three nodes of `unibus-node dev` in a directory of their own."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.env = os.environ | {"XDG_CONFIG_HOME": f"{root}/config", "XDG_DATA_HOME": f"{root}/data"}
        self.start()

    def start(self) -> float:
        """Starts the nodes, and returns the seconds until all of them were ready."""
        begun = time.monotonic()
        self.dev = DevCluster(BIN, self.root, self.env)
        return time.monotonic() - begun

    def close(self) -> None:
        self.dev.close()

    def run(self, line: str) -> bytes:
        """Runs one of the cluster's programs, and returns its output."""
        program, *arguments = line.split()
        command = [str(BIN / program), *arguments]
        done = subprocess.run(command, env=self.env, stdin=subprocess.DEVNULL, capture_output=True, check=False)
        if done.returncode:
            raise RuntimeError(f"{line}: {done.stderr.decode()}")
        return done.stdout

    def bench(self, line: str) -> Any:
        os.sync()
        time.sleep(PAUSE)
        return json.loads(self.run(f"unibusctl bench {line} --json"))

    def new_room(self, options: str) -> str:
        room = f"figures.r{time.time_ns()}"
        self.run(f"unibusctl room create {room} {options}")
        return room

    def cores(self) -> float:
        """Seconds of processor time that the nodes have used."""
        return sum(sum(map(int, stat(pid)[11:13])) for pid in self.dev.pids()) / TICKS

    def memory(self) -> float:
        """Resident memory of the node that uses most, in MiB."""
        return max(map(resident, self.dev.pids()))

    def written(self) -> float:
        """Bytes written to the disk, by all processes."""
        os.sync()
        device = self.root.stat().st_dev
        return int(Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[6]) * 512


Load = Callable[[Cluster], list[float]]


@contextmanager
def new_cluster() -> Iterator[Cluster]:
    """Starts a cluster with the default options."""
    with (
        tempfile.TemporaryDirectory(prefix="unibus-figures-") as root,
        closing(Cluster(Path(root))) as cluster,
    ):
        time.sleep(PAUSE)
        yield cluster


def resident(pid: int) -> float:
    """Resident memory of a process, in MiB."""
    return int(Path(f"/proc/{pid}/status").read_text().split("VmRSS:")[1].split()[0]) / 1024


def stat(pid: int) -> list[str]:
    """The fields of a process after its name: the third one first."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def figure(line: str, field: str = "messages_per_second") -> Load:
    return lambda cluster: [cluster.bench(line)[field]]


def cores_at_work(cluster: Cluster) -> list[float]:
    begun = time.monotonic()
    before = cluster.cores()
    cluster.bench("latency --rate 1000/s --size 1024 --warmup 1s --for 10s")
    busy = time.monotonic() - begun - PAUSE
    return [(cluster.cores() - before) / busy]


def idle(cluster: Cluster) -> list[float]:
    time.sleep(PAUSE)
    before = cluster.cores()
    time.sleep(10)
    return [(cluster.cores() - before) / 10 / 3 * 100, cluster.memory()]


def written_per_byte(cluster: Cluster) -> list[float]:
    before = cluster.written()
    found = cluster.bench("publish --size 1024 --publishers 8 --in-flight 128 --warmup 0s --for 10s")
    return [(cluster.written() - before) / 3 / (found["messages"] * 1024)]


def restart(cluster: Cluster) -> list[float]:
    size = sum(file.stat().st_size for file in cluster.root.glob("dev/n1/data/groups/**/*") if file.is_file())
    if size < 1 << 30:
        cluster.bench("publish --size 16384 --publishers 8 --in-flight 128 --count 66000")
    cluster.dev.do("kill n1 n2 n3")
    cluster.close()
    return [cluster.start()]


def many_rooms(cluster: Cluster) -> list[float]:
    made = cluster.bench("rooms --rooms 100000 --users 10000 --parallel 256")
    return [cluster.memory(), made["rooms_per_second"]]


class Gate:
    """`unibusctl gate` beside the nodes of a cluster, with a token for everything."""

    def __init__(self, cluster: Cluster) -> None:
        self.token = cluster.root / "gate.token"
        config = cluster.root / "gate.toml"
        config.write_text('listen = "127.0.0.1:0"\npatience = "60s"\n')
        allowed = f"token figures-{time.time_ns()} --publish > --subscribe >"
        self.token.write_bytes(cluster.run(f"unibusctl gate --config {config} {allowed}"))
        command = [str(BIN / "unibusctl"), "gate", "--config", str(config)]
        self.process = subprocess.Popen(command, env=cluster.env, stdout=subprocess.PIPE, text=True)
        assert self.process.stdout
        self.url = self.process.stdout.readline().strip()

    def close(self) -> None:
        self.process.terminate()
        self.process.communicate()

    def request(self, head: str, body: bytes = b"") -> socket.socket:
        """Sends a request on a connection of its own, and returns the connection."""
        address, port = self.url.removeprefix("http://").split(":")
        connection = socket.create_connection((address, int(port)), timeout=60)
        lines = [
            f"{head} HTTP/1.1",
            "Host: gate",
            f"Authorization: Bearer {self.token.read_text().strip()}",
            "Accept: text/event-stream",
            f"Content-Length: {len(body)}",
            "",
            "",
        ]
        connection.sendall("\r\n".join(lines).encode() + body)
        return connection


def read_until(connection: socket.socket, word: bytes) -> None:
    read = b""
    while word not in read:
        piece = connection.recv(65536)
        if not piece:
            raise RuntimeError(f"the gate has closed a connection after {read[-200:]!r}")
        read += piece


def gate_with_streams(cluster: Cluster) -> list[float]:
    room = cluster.new_room("--plaintext")
    with closing(Gate(cluster)) as gate:
        streams = [gate.request(f"GET /rooms/{room}") for _ in range(1000)]
        for stream in streams:
            read_until(stream, b"text/event-stream")
        for body in [b"x" * 1024] * 100 + [b"the end"]:
            read_until(gate.request(f"POST /rooms/{room}", body), b"200 OK")
        for stream in streams:
            read_until(stream, b"the end")
        return [resident(gate.process.pid)]


def started(program: str, *arguments: str | Path, env: dict[str, str]) -> subprocess.Popen[str]:
    # A child's peak of memory starts at that of this process, so forget what earlier figures have used.
    Path("/proc/self/clear_refs").write_text("5")
    return subprocess.Popen(
        [BIN / program, *arguments], env=env, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    )


def finished(process: subprocess.Popen[str]) -> float:
    """Waits for a process that was `started`, and returns its largest resident memory in MiB."""
    assert process.stderr
    said = process.stderr.read()
    _, status, used = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise RuntimeError(f"{process.args!r}: exit code {process.returncode}: {said}")
    return used.ru_maxrss / 1024


def copy_speed(root: Path) -> float:
    """MiB per second at which a file of 1 GiB is copied that the kernel has not in memory."""
    source = root / "source"
    target = root / "target"
    speeds = []
    with source.open("wb") as written:
        for _ in range(1024):
            written.write(os.urandom(MIB))
    for _ in range(5):
        with source.open("rb") as read, target.open("wb") as written:
            os.fsync(read.fileno())
            os.posix_fadvise(read.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            begun = time.monotonic()
            shutil.copyfileobj(read, written, MIB)
            written.flush()
            os.fsync(written.fileno())
            speeds.append(1024 / (time.monotonic() - begun))
    source.unlink()
    target.unlink()
    return statistics.median(speeds)


def backup_and_restore(cluster: Cluster) -> list[float]:
    def p99() -> float:
        runs = [cluster.bench("latency --rate 1000/s --size 1024 --for 4s")["latency_us"]["p99"] for _ in range(5)]
        return float(statistics.median(runs))

    cluster.bench("publish --size 16384 --publishers 8 --in-flight 128 --count 655360")
    time.sleep(20)  # The disk goes on for a while after a load like this.
    alone = p99()
    backup = cluster.root / "backup"
    hosts = cluster.root / "hosts.toml"
    disk = copy_speed(cluster.root)

    taking = started("unibusctl", "backup", "create", backup, env=cluster.env)
    meanwhile = p99()
    memory = finished(taking)
    # Without the load beside it, as the disk was measured.
    shutil.rmtree(backup)
    begun = time.monotonic()
    finished(started("unibusctl", "backup", "create", backup, env=cluster.env))
    os.sync()
    taken = 10240 / (time.monotonic() - begun)

    cluster.close()
    shutil.rmtree(cluster.root / "dev")
    hosts.write_text('[[node]]\nname = "n1"\nhost = "127.0.0.1"\n')
    begun = time.monotonic()
    restoring = started(
        "unibus-node", "restore", backup, "--hosts", hosts, "--out", cluster.root / "plan", env=cluster.env
    )
    memory = max(memory, finished(restoring))
    os.sync()
    restored = 10240 / (time.monotonic() - begun)
    return [taken, restored, min(taken, restored) / disk, meanwhile / alone, memory]


def leader_killed(cluster: Cluster) -> list[float]:
    report = json.loads(cluster.run(f"unibus-chaos run leader-kill --seed {time.time_ns() % 1_000_000} --json"))
    return [report["longest_without_acknowledgement_ms"] / 1000]
