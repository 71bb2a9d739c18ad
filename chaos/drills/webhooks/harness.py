"""A development cluster, a gate and a receiver of posts, all on loopback and in a directory of their own."""

import hashlib
import http.client
import http.server
import json
import os
import secrets
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any


def until(what: str, holds: Callable[[], object], seconds: float = 120) -> None:
    deadline = time.monotonic() + seconds
    while not holds():
        if time.monotonic() > deadline:
            raise SystemExit(f"FAILED: waited {seconds} s until {what}")
        time.sleep(0.02)


def expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise SystemExit(f"FAILED: {what}: found {found!r}, expected {expected!r}")
    print(f"-- {what}", flush=True)


def free_port() -> int:
    return int(subprocess.check_output([sys.executable, Path(__file__).parents[2] / "lib/free-port.py"]))


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def request(
    port: int, method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None
) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=120)
    try:
        connection.request(method, path, body, headers or {})
        answer = connection.getresponse()
        return answer.status, answer.read()
    finally:
        connection.close()


class Lab:
    """The programs of one check. They end with it."""

    def __init__(self, programs: Path, work: Path, stack: ExitStack) -> None:
        self.programs = programs
        self.work = work
        self.stack = stack
        inherited = {
            name: value
            for name, value in os.environ.items()
            if not name.lower().endswith("_proxy") and not name.startswith(("UNIBUS_", "SSL_CERT_"))
        }
        self.environment = inherited | {"XDG_CONFIG_HOME": str(work / "config"), "XDG_DATA_HOME": str(work / "data")}

    def start(self, name: str, words: Sequence[str | Path], **more: Any) -> "subprocess.Popen[bytes]":
        """Starts a program whose output goes to NAME.log."""
        with open(self.work / f"{name}.log", "ab") as log:
            options: dict[str, Any] = {"cwd": self.work, "env": self.environment, "stdout": log, "stderr": log, **more}
            process = subprocess.Popen(words, stdin=subprocess.DEVNULL, **options)
        self.stack.callback(process.wait)
        self.stack.callback(process.terminate)
        return process

    def log(self, name: str) -> str:
        return (self.work / f"{name}.log").read_text(errors="replace")

    def run(self, words: Sequence[str | Path], given: str = "", **more: Any) -> str:
        options: dict[str, Any] = {"cwd": self.work, "env": self.environment, **more}
        done = subprocess.run(words, input=given, capture_output=True, text=True, check=False, **options)
        if done.returncode != 0:
            raise SystemExit(f"FAILED: {words[0]} {words[1]}: {done.stdout}{done.stderr}")
        return str(done.stdout)

    def unibusctl(self, *words: str, given: str = "") -> str:
        return self.run([self.programs / "unibusctl", *words], given)


@contextmanager
def cluster(programs: Path) -> Iterator[Lab]:
    with tempfile.TemporaryDirectory() as work, ExitStack() as stack:
        lab = Lab(programs.resolve(), Path(work), stack)
        try:
            lab.start("dev", [lab.programs / "unibus-node", "dev", "--dir", "dev"])
            until("the cluster is ready", lambda: "ready after" in lab.log("dev"))
            yield lab
        except BaseException:
            for log in sorted(lab.work.glob("*.log")):
                print(f"== {log.name}", *lab.log(log.stem).splitlines()[-10:], sep="\n", file=sys.stderr)
            raise


class Gate:
    """A gate with a token that allows everything, and with the secret of all its webhooks in `hook.secret`."""

    def __init__(self, lab: Lab, tables: str, environment: dict[str, str] | None = None) -> None:
        self.lab = lab
        self.environment = lab.environment | (environment or {})
        self.port = free_port()
        self.token = secrets.token_hex(32)
        self.authorization = {"Authorization": f"Bearer {self.token}"}
        # This is the command that the manual advises.
        lab.run(["sh", "-c", "umask 077; echo whsec_$(openssl rand -base64 32) > hook.secret"])
        self.secret = (lab.work / "hook.secret").read_text().strip()
        digest = hashlib.sha256(self.token.encode()).hexdigest()
        token = f'[[token]]\nname = "all"\nsha256 = "{digest}"\npublish = [">"]\nsubscribe = [">"]\n'
        (lab.work / "gate.toml").write_text(f'listen = "127.0.0.1:{self.port}"\n{token}{tables}')
        self.start()

    def start(self) -> None:
        self.process = self.lab.start("gate", [self.lab.programs / "unibusctl", "gate"], env=self.environment)
        until("the gate listens", lambda: is_listening(self.port))

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def call(self, method: str, path: str, body: bytes | None = None) -> Any:
        status, answer = request(self.port, method, path, body, self.authorization)
        if status != 200:
            raise SystemExit(f"FAILED: {method} {path}: {status} {answer!r}")
        return json.loads(answer)

    def stored(self, room: str) -> list[Any]:
        return list(self.call("GET", f"/rooms/{room}?limit=1000")["messages"])

    def await_forward(self, room: str) -> None:
        until("the forward has its consumer", lambda: "gate-" in self.lab.unibusctl("consumer", "list", room))


def hook(kind: str, room: str) -> str:
    return f'[[hook]]\nname = "{kind}"\nkind = "{kind}"\nroom = "{room}"\nsecret_file = "hook.secret"\n'


def forward(room: str, url: str, form: str, name: str = "out") -> str:
    table = f'[[forward]]\nname = "{name}"\nroom = "{room}"\nurl = "{url}"\nformat = "{form}"\n'
    return table + 'secret_file = "hook.secret"\n'


@dataclass
class Post:
    path: str
    headers: dict[str, str]
    body: bytes


class Receiver:
    """A server that records the posts that it accepts, and answers the others with 503."""

    def __init__(self, lab: Lab, accepts: Callable[[], bool] = lambda: True, tls: ssl.SSLContext | None = None) -> None:
        posts: list[Post] = []

        class Handler(http.server.BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_POST(self) -> None:
                length = int(self.headers["content-length"])
                body = self.rfile.read(length)
                # A gate that is killed may have sent only a part.
                is_accepted = len(body) == length and accepts()
                if is_accepted:
                    posts.append(Post(self.path, {name.lower(): value for name, value in self.headers.items()}, body))
                self.send_response(200 if is_accepted else 503)
                self.send_header("Content-Length", "0")
                self.end_headers()

            def log_message(self, format: str, *args: Any) -> None:
                pass

        class Server(http.server.ThreadingHTTPServer):
            def handle_error(self, request: Any, client_address: Any) -> None:
                if not isinstance(sys.exc_info()[1], OSError):
                    super().handle_error(request, client_address)

        server = Server(("127.0.0.1", 0), Handler)
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        lab.stack.callback(server.shutdown)
        self.posts = posts
        self.port = server.server_port
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.port}/"
