"""A stand-in for a container runtime, its network and its DNS, made of namespaces, a bridge and a hosts file."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import shlex
import shutil
import signal
import subprocess
import tarfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

# The longest wait for anything. It only ends a run that has failed.
TIMEOUT = 900
SUBNET = "10.244.0"
HOSTS_BYTES = 4096


def run(*command: str | Path, stdin: str = "", cwd: Path | None = None) -> str:
    """Runs a command that must succeed, and returns its output."""
    done = subprocess.run(command, input=stdin, cwd=cwd, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert done.returncode == 0, f"{command}: exit code {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout


def until(expectation: str, holds: Callable[[], object]) -> None:
    """Waits for a condition."""
    deadline = time.monotonic() + TIMEOUT
    while not holds():
        assert time.monotonic() < deadline, f"timed out, expected: {expectation}"
        time.sleep(0.5)


class Image:
    """An image archive, unpacked."""

    def __init__(self, archive: Path, folder: Path) -> None:
        with tarfile.open(archive) as entries:
            entries.extractall(folder)
        (manifest,) = json.loads((folder / "manifest.json").read_text())
        self.config = json.loads((folder / manifest["Config"]).read_text())["config"]
        self.root = folder / "root"
        for name in ("proc", "dev"):
            (self.root / name).mkdir(parents=True)
        for layer in manifest["Layers"]:
            run("tar", "--numeric-owner", "-xzpf", folder / layer, "-C", self.root)
        for name in ("etc/hosts", "dev/null", "dev/urandom"):
            (self.root / name).touch()

    def command(self, entrypoint: list[str] | None, args: list[str] | None) -> list[str]:
        """The command line of a container that overrides the image's entrypoint, its arguments, or neither."""
        if entrypoint:
            return entrypoint + (args or [])
        return [*self.config["Entrypoint"], *(args or self.config["Cmd"])]


@dataclass(frozen=True)
class Mount:
    source: Path
    target: str
    is_read_only: bool


@dataclass(frozen=True)
class Spec:
    hostname: str
    image: Image
    command: list[str]
    env: dict[str, str]
    user: str
    """UID:GID."""
    groups: str
    """Supplementary groups, separated by commas."""
    mounts: list[Mount]


class Network:
    """The containers' network. The caller must have network and mount namespaces of its own."""

    def __init__(self, folder: Path) -> None:
        assert os.getpid() == 1, "start this through chaos/drills/kubernetes/run"
        self.numbers = itertools.count(2)
        self.hosts = folder / "hosts"
        self.hosts.touch()
        self.publish([])
        resolver = folder / "resolv.conf"
        resolver.write_text("nameserver 127.0.0.1\n")
        run("mount", "--bind", self.hosts, "/etc/hosts")
        run("mount", "--bind", resolver, "/etc/resolv.conf")
        run("mount", "-t", "tmpfs", "none", "/run")
        run("ip", "link", "set", "lo", "up")
        # Without a fixed address, a bridge changes its own as containers come and go.
        run("ip", "link", "add", "name", "pods", "address", "02:00:00:00:00:01", "up", "type", "bridge")
        run("ip", "address", "add", f"{SUBNET}.1/24", "dev", "pods")

    def attach(self) -> str:
        """Makes a network namespace, and returns its name, which is an address that no container has had."""
        number = next(self.numbers)
        address = f"{SUBNET}.{number}"
        run("ip", "netns", "add", address)
        run("ip", "link", "add", "name", f"pod{number}", "type", "veth", "peer", "name", "eth0", "netns", address)
        run("ip", "link", "set", f"pod{number}", "master", "pods", "up")
        setup = f"link set lo up\nlink set eth0 up\naddress add {address}/24 dev eth0\n"
        run("ip", "-netns", address, "-batch", "-", stdin=setup)
        return address

    def detach(self, address: str) -> None:
        """Takes an address away, so that packets to it get no answer."""
        run("ip", "netns", "delete", address)

    def publish(self, records: list[tuple[str, str]]) -> None:
        """Replaces all pairs of address and name. The file is mounted, so one write of a fixed size replaces it."""
        text = "".join(f"{address} {name}\n" for address, name in [("127.0.0.1", "localhost"), *sorted(records)])
        with self.hosts.open("r+") as file:
            file.write(text.ljust(HOSTS_BYTES, "\n"))


class Container:
    """Process 1 of new namespaces, on a read-only image. Its folder has its `log`, and a script `exec` to enter it."""

    def __init__(self, spec: Spec, network: Network, address: str, folder: Path) -> None:
        self.folder = folder
        folder.mkdir(parents=True, exist_ok=True)
        root = spec.image.root
        system = [Mount(root, "/", True), Mount(network.hosts, "/etc/hosts", True)]
        devices = [Mount(Path(name), name, False) for name in ("/dev/null", "/dev/urandom")]
        steps = [["hostname", spec.hostname]]
        for mount in system + devices + sorted(spec.mounts, key=lambda mount: mount.target):
            options = "bind,X-mount.mkdir," + ("ro" if mount.is_read_only else "rw")
            steps.append(["mount", "-o", options, str(mount.source), f"{root}{mount.target}"])
        steps.append(["mount", "-t", "proc", "proc", f"{root}/proc"])

        # Runtimes set HOME from the image's /etc/passwd.
        accounts = (line.split(":") for line in (root / "etc/passwd").read_text().splitlines())
        home = next((account[5] for account in accounts if spec.user.startswith(f"{account[2]}:")), "/")
        env = [*spec.image.config["Env"], f"HOME={home}", *(f"{name}={value}" for name, value in spec.env.items())]
        chroot = [str(shutil.which("chroot")), f"--userspec={spec.user}", f"--groups={spec.groups}", str(root)]
        enter = ["setpriv", "--no-new-privs", "env", "-i", *env, *chroot]
        script = "\n".join([*map(shlex.join, steps), "echo mounted", f"exec {shlex.join(enter + spec.command)} >&2"])
        isolate = ["nsenter", f"--net=/run/netns/{address}", "unshare", "--mount", "--uts", "--pid", "--fork"]
        with (folder / "log").open("a") as log:
            self.process = subprocess.Popen(
                [*isolate, "sh", "-ec", script], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log
            )
        assert self.process.stdout and self.process.stdout.readline(), (folder / "log").read_text()

        # The list is empty if the command has ended already.
        self.pid = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().strip()
        join = ["nsenter", f"--target={self.pid}", "--mount", "--uts", "--net", "--pid"]
        (folder / "exec").write_text(f'exec {shlex.join(join + enter)} "$@"\n')

    def succeeds(self, command: list[str], timeout: float) -> bool:
        """Runs a probe in the container."""
        line = ["timeout", str(timeout), "sh", str(self.folder / "exec"), *command]
        return subprocess.run(line, stdin=subprocess.DEVNULL, capture_output=True, check=False).returncode == 0

    def kill(self) -> None:
        os.kill(int(self.pid), signal.SIGKILL)
        self.process.wait(TIMEOUT)

    def stop(self) -> None:
        """Sends SIGTERM, which process 1 ignores unless it has a handler, and expects the container to end."""
        if self.process.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(self.pid), signal.SIGTERM)
        self.process.wait(TIMEOUT)
