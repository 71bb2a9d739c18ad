#!/usr/bin/env python3
"""Measures the figures of docs/reference/performance.md on this machine: three nodes, fsync on a majority, TLS, medians of five runs.

Nothing else may run meanwhile. Uses the programs in target/release, or those in $BIN; takes about 30 minutes.

    chaos/figures.py [--runs N] [FIGURE]...    all figures, or those whose names contain one of the words
"""

import argparse
import json
import os
import re
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from dev_cluster import DevCluster

BIN = Path(os.environ.get("BIN", Path(__file__).resolve().parent.parent / "target/release"))
MIB = 1 << 20
TICKS = os.sysconf("SC_CLK_TCK")
# Seconds between runs, so that none pays for the one before: the kernel writes out, the nodes prepare files of their log.
PAUSE = 3


class Cluster:
    """Three nodes of `unibus-node dev` in a directory of their own."""

    def __init__(self):
        self.root = Path(tempfile.mkdtemp(prefix="unibus-figures-"))
        self.env = os.environ | {"XDG_CONFIG_HOME": f"{self.root}/config", "XDG_DATA_HOME": f"{self.root}/data"}
        self.dev = None

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        if self.dev:
            self.stop()
        shutil.rmtree(self.root)

    def start(self):
        """Starts the nodes, and returns the seconds until all of them were ready."""
        begun = time.monotonic()
        self.dev = DevCluster(BIN, self.root, self.env)
        return time.monotonic() - begun

    def stop(self):
        self.dev.close()
        self.dev = None

    def pids(self):
        return self.dev.pids()

    def bench(self, line):
        os.sync()
        time.sleep(PAUSE)
        command = [BIN / "unibusctl", "bench", *line.split(), "--json"]
        run = subprocess.run(command, env=self.env, capture_output=True, text=True)
        if run.returncode:
            sys.exit(f"unibusctl bench {line}: {run.stderr}")
        return json.loads(run.stdout)

    def cores(self):
        """Seconds of processor time that the nodes have used."""
        return sum(sum(map(int, stat(pid)[11:13])) for pid in self.pids()) / TICKS

    def memory(self):
        """Resident memory of the node that uses most, in MiB."""
        return max(map(resident, self.pids()))

    def written(self):
        """Bytes written to the disk, by all processes."""
        os.sync()
        device = self.root.stat().st_dev
        return int(Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[6]) * 512


def resident(pid):
    """Resident memory of a process, in MiB."""
    return int(re.search(r"VmRSS:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) / 1024


def stat(pid):
    """The fields of a process after its name: the third one first."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def rate(line, field="messages_per_second"):
    return lambda cluster: [cluster.bench(line)[field]]


def latency(line):
    def measure(cluster):
        found = cluster.bench(line)["latency_us"]
        return [found["p50"] / 1000, found["p99"] / 1000]
    return measure


def encrypted_share(line):
    def measure(cluster):
        plain, encrypted = (cluster.bench(line + kind)["messages_per_second"] for kind in ("", " --encrypted"))
        return [encrypted, encrypted / plain]
    return measure


def lines_through_the_cli(cluster):
    count = 100_000
    lines = b"".join(os.urandom(512).hex().encode() + b"\n" for _ in range(count))

    def per_second(*arguments, given=b""):
        begun = time.monotonic()
        run = subprocess.run([BIN / "unibusctl", *arguments], env=cluster.env, input=given, capture_output=True)
        if run.returncode:
            sys.exit(f"unibusctl {' '.join(arguments)}: {run.stderr.decode()}")
        return count / (time.monotonic() - begun), run.stdout

    def published(*options):
        room = f"figures.r{time.time_ns()}"
        per_second("room", "create", room, *options)
        time.sleep(PAUSE)
        return room, per_second("pub", room, "--lines", given=lines)[0]

    _, plain = published("--plaintext")
    room, encrypted = published()
    read, printed = per_second("sub", room, "--lines", "--from", "earliest", "--until-end")
    if printed != lines:
        sys.exit(f"unibusctl sub {room}: the lines differ from those that were published")
    return [encrypted, encrypted / plain, read]


def cores_at_work(cluster):
    begun, before = time.monotonic(), cluster.cores()
    cluster.bench("latency --rate 1000/s --size 1024 --warmup 1s --for 10s")
    busy = time.monotonic() - begun - PAUSE
    return [(cluster.cores() - before) / busy]


def idle(cluster):
    time.sleep(PAUSE)
    before = cluster.cores()
    time.sleep(10)
    return [(cluster.cores() - before) / 10 / 3 * 100, cluster.memory()]


def written_per_byte(cluster):
    before = cluster.written()
    found = cluster.bench("publish --size 1024 --publishers 8 --in-flight 128 --warmup 0s --for 10s")
    return [(cluster.written() - before) / 3 / (found["messages"] * 1024)]


def restart(cluster):
    size = sum(file.stat().st_size for file in cluster.root.glob("dev/n1/data/groups/**/*") if file.is_file())
    if size < 1 << 30:
        cluster.bench("publish --size 16384 --publishers 8 --in-flight 128 --count 66000")
    cluster.dev.do("kill n1 n2 n3")
    cluster.stop()
    return [cluster.start()]


def many_rooms(cluster):
    made = cluster.bench("rooms --rooms 100000 --users 10000 --parallel 256")
    return [cluster.memory(), made["rooms_per_second"]]


class Gate:
    """`unibusctl gate` beside the nodes of a cluster, with a token for everything."""

    def __init__(self, cluster):
        self.cluster, self.token = cluster, cluster.root / "gate.token"
        config = cluster.root / "gate.toml"
        config.write_text('listen = "127.0.0.1:0"\npatience = "60s"\n')
        command = [BIN / "unibusctl", "gate", "--config", config]
        allowed = ["token", f"figures-{time.time_ns()}", "--publish", ">", "--subscribe", ">"]
        self.token.write_text(subprocess.run(command + allowed, env=cluster.env, check=True, capture_output=True, text=True).stdout)
        self.process = subprocess.Popen(command, env=cluster.env, stdout=subprocess.PIPE, text=True)
        self.url = self.process.stdout.readline().strip()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.terminate()
        self.process.communicate()

    def request(self, head, body=b""):
        """Sends a request on a connection of its own, and returns the connection."""
        address, port = self.url.removeprefix("http://").split(":")
        connection = socket.create_connection((address, int(port)), timeout=60)
        lines = [f"{head} HTTP/1.1", "Host: gate", f"Authorization: Bearer {self.token.read_text().strip()}",
                 "Accept: text/event-stream", f"Content-Length: {len(body)}", "", ""]
        connection.sendall("\r\n".join(lines).encode() + body)
        return connection


def read_until(connection, word):
    read = b""
    while word not in read:
        piece = connection.recv(65536)
        if not piece:
            sys.exit(f"the gate has closed a connection after {read[-200:]}")
        read += piece


def through_the_gate(cluster):
    with Gate(cluster) as gate:
        posted = cluster.bench(f"gate --url {gate.url} --token-file {gate.token} --for 6s")
    return [posted["messages_per_second"], cluster.bench(f"publish --size 1024 {FULL}")["messages_per_second"]]


def gate_with_streams(cluster):
    room = f"figures.r{time.time_ns()}"
    subprocess.run([BIN / "unibusctl", "room", "create", room, "--plaintext"], env=cluster.env, check=True, capture_output=True)
    with Gate(cluster) as gate:
        streams = [gate.request(f"GET /rooms/{room}") for _ in range(1000)]
        for stream in streams:
            read_until(stream, b"text/event-stream")
        for body in [b"x" * 1024] * 100 + [b"the end"]:
            read_until(gate.request(f"POST /rooms/{room}", body), b"200 OK")
        for stream in streams:
            read_until(stream, b"the end")
        return [resident(gate.process.pid)]


def started(program, *arguments, env):
    # A child's peak of memory starts at that of this process, so forget what earlier figures have used.
    Path("/proc/self/clear_refs").write_text("5")
    return subprocess.Popen([BIN / program, *arguments], env=env, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)


def finished(process):
    """Waits for a process that was `started`, and returns its largest resident memory in MiB."""
    said = process.stderr.read()
    _, status, used = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        sys.exit(f"{' '.join(map(str, process.args))}: exit code {process.returncode}: {said}")
    return used.ru_maxrss / 1024


def copy_speed(root):
    """MiB per second at which a file of 1 GiB is copied that the kernel has not in memory."""
    source, target, speeds = root / "source", root / "target", []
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


def backup_and_restore(cluster):
    def p99():
        runs = [cluster.bench("latency --rate 1000/s --size 1024 --for 4s")["latency_us"]["p99"] for _ in range(5)]
        return statistics.median(runs)

    cluster.bench("publish --size 16384 --publishers 8 --in-flight 128 --count 655360")
    time.sleep(20)  # The disk goes on for a while after a load like this.
    alone = p99()
    backup, hosts = cluster.root / "backup", cluster.root / "hosts.toml"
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

    cluster.stop()
    shutil.rmtree(cluster.root / "dev")
    hosts.write_text('[[node]]\nname = "n1"\nhost = "127.0.0.1"\n')
    begun = time.monotonic()
    restoring = started("unibus-node", "restore", backup, "--hosts", hosts, "--out", cluster.root / "plan", env=cluster.env)
    memory = max(memory, finished(restoring))
    os.sync()
    restored = 10240 / (time.monotonic() - begun)
    return [taken, restored, min(taken, restored) / disk, meanwhile / alone, memory]


def leader_killed(_):
    command = [BIN / "unibus-chaos", "run", "leader-kill", "--seed", str(time.time_ns() % 1_000_000), "--json"]
    run = subprocess.run(command, capture_output=True, text=True)
    if run.returncode:
        sys.exit(f"unibus-chaos run leader-kill: {run.stderr}")
    return [json.loads(run.stdout)["longest_without_acknowledgement_ms"] / 1000]


# Name, measurement, most runs, and the limits that must be reached: at least (>) or at most (<).
FULL = "--publishers 8 --in-flight 128 --for 6s"
FIGURES = [
    ("bulk 128 B, msg/s", rate(f"publish --size 128 {FULL}"), 9, [">80000"]),
    ("bulk 1 KiB, msg/s", rate(f"publish --size 1024 {FULL}"), 9, [">45000"]),
    ("bulk 16 KiB, msg/s", rate(f"publish --size 16384 {FULL}"), 9, [">6000"]),
    ("one at a time, p50 and p99 in ms", latency("publish --size 1024 --publishers 1 --in-flight 1 --for 5s"), 9, ["<0.8", "<2"]),
    ("encrypted bulk 1 KiB, msg/s and share of plaintext", encrypted_share(f"publish --size 1024 {FULL}"), 9, [">0", ">0.5"]),
    ("encrypted one at a time, msg/s and share of plaintext",
     encrypted_share("publish --size 1024 --publishers 1 --in-flight 1 --for 5s"), 9, [">0", ">0.5"]),
    ("encrypted lines: pub, msg/s and share of plaintext; sub, msg/s", lines_through_the_cli, 9, [">0", ">0", ">0"]),
    ("end to end at 5,000/s, p50 and p99 in ms", latency("e2e --rate 5000/s --size 1024 --for 6s"), 9, ["<1.5", "<6"]),
    ("replay 128 B, msg/s", rate("replay --size 128 --count 1000000"), 9, [">500000"]),
    ("fan-out to 1, deliveries/s", rate("fanout --subscribers 1 --size 128 --for 5s", "deliveries_per_second"), 9, [">90000"]),
    ("fan-out to 10, deliveries/s", rate("fanout --subscribers 10 --size 128 --for 5s", "deliveries_per_second"), 9, [">380000"]),
    ("fan-out to 100, deliveries/s", rate("fanout --subscribers 100 --size 128 --for 5s", "deliveries_per_second"), 9, [">550000"]),
    ("three nodes at 1,000 msg/s, cores", cores_at_work, 9, ["<0.75"]),
    ("idle per node, % of a core and MiB", idle, 9, ["<2", "<80"]),
    ("bytes written per acknowledged byte and node", written_per_byte, 9, ["<2.6"]),
    ("restart with 1 GiB after kill -9, s", restart, 9, ["<5"]),
    ("100,000 rooms and 10,000 users, MiB per node and rooms/s", many_rooms, 1, ["<400", ">2000"]),
    ("gate, and publish without it, 1 KiB, msg/s", through_the_gate, 9, [">5000", ">45000"]),
    ("gate with 1,000 event streams, MiB", gate_with_streams, 9, ["<100"]),
    ("backup and restore of 10 GiB, MiB/s; the slower one by the speed of a copy; p99 meanwhile by p99 before; MiB of memory",
     backup_and_restore, 1, [">0", ">0", ">0.5", "<2", "<200"]),
    ("leader killed, longest gap in s", leader_killed, 2, ["<3"]),
]


def reached(value, must):
    return value >= float(must[1:]) if must[0] == ">" else value <= float(must[1:])


def show(value):
    return f"{value:,.0f}" if value >= 100 else f"{value:.2f}"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("figure", nargs="*")
    args = parser.parse_args()
    missed = 0
    print("| | median | must | runs |\n|---|---|---|---|")
    for name, measure, runs_max, musts in FIGURES:
        if args.figure and not any(word in name for word in args.figure):
            continue
        with Cluster() as cluster:
            time.sleep(PAUSE)
            runs = [measure(cluster) for _ in range(min(args.runs, runs_max))]
        medians = [statistics.median(values) for values in zip(*runs)]
        missed += not all(map(reached, medians, musts))
        every = ", ".join(" / ".join(map(show, run)) for run in runs)
        print(f"| {name} | {' / '.join(map(show, medians))} | {' / '.join(musts)} | {every} |", flush=True)
    sys.exit(f"{missed} figures miss their must" if missed else 0)


if __name__ == "__main__":
    main()
