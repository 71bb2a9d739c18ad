"""Places orders in the example application through a rolling deployment, a rotation and an outage.

Usage, in an empty directory: drill.py BIN SHOP RECEIVER
"""

import itertools
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from dev_cluster import DevCluster

BIN, SHOP, RECEIVER = map(Path, sys.argv[1:])
PARTS = ("api", "worker", "pricing")
# Seconds that only a hang exceeds.
TIMEOUT = 180
TEA_CENTS = 350
# The service and name of a span, and those of its ancestors.
TRACE = [
    ("pricing", "serve shop.prices"),
    ("worker", "request shop.prices"),
    ("worker", "process shop.orders"),
    ("api", "send shop.orders"),
]


def until(expectation: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"waited {TIMEOUT} s until {expectation}"
        time.sleep(0.1)


class Replica:
    """A process of one part. The replicas of the API accept from one socket, which stands for a load balancer."""

    numbers = itertools.count()

    def __init__(self, part: str, listener: int, stack: ExitStack) -> None:
        self.part = part
        self.log = Path(f"{part}-{next(self.numbers)}.log")
        command = {
            "api": ["uvicorn", "--app-dir", f"{SHOP}/api", "--fd", str(listener), "--no-access-log", "api:app"],
            "worker": [f"{SHOP}/worker/worker"],
            "pricing": ["node", f"{SHOP}/pricing/build/main.js"],
        }[part]
        bundle = Path(f"{part}.credentials").read_text()
        environment = {**os.environ, "UNIBUS_CREDENTIALS": bundle, "OTEL_SERVICE_NAME": part}
        with self.log.open("w") as log:
            self.process = subprocess.Popen(command, env=environment, stdout=log, stderr=log, pass_fds=[listener])
        stack.callback(self.process.kill)

    def expect(self, text: str) -> None:
        until(f"{self.log} says {text!r}", lambda: text in self.log.read_text())

    def stop(self) -> None:
        assert self.process.poll() is None, f"{self.log.stem} has ended by itself"
        self.process.terminate()
        # uvicorn raises the signal again after its graceful shutdown.
        expected = -signal.SIGTERM if self.part == "api" else 0
        assert self.process.wait(TIMEOUT) == expected, f"{self.log.stem} has ended with {self.process.returncode}"


class Customer(threading.Thread):
    """Places one order after another, and repeats each until it is accepted."""

    def __init__(self, port: int) -> None:
        super().__init__(daemon=True)
        self.port = port
        self.leaving = threading.Event()
        self.accepted = 0
        self.invoiced = 0
        self.refusals: list[int] = []

    def ask(self, method: str, path: str, body: str | None = None) -> tuple[int, bytes]:
        """Returns the status and body of an answer. The status is 0 if a replica has closed the connection."""
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT)) as connection:
            try:
                connection.request(method, path, body)
                answer = connection.getresponse()
                return answer.status, answer.read()
            except (OSError, HTTPException):
                return 0, b""

    def run(self) -> None:
        while not self.leaving.wait(0.1):
            order = json.dumps({"item": "tea", "count": self.accepted % 9 + 1})
            status, _ = self.ask("PUT", f"/orders/{self.accepted}", order)
            if status in (200, 202):
                self.accepted += 1
            elif status != 0:
                self.refusals.append(status)

    def has_invoices(self, count: int) -> bool:
        while self.invoiced < count:
            status, body = self.ask("GET", f"/orders/{self.invoiced}")
            if status != 200:
                return False
            assert json.loads(body) == {"cents": TEA_CENTS * (self.invoiced % 9 + 1)}, body
            self.invoiced += 1
        return True

    def check(self, phase: str, further: int = 20) -> None:
        count = self.accepted + further
        until(f"{count} orders have their invoices", lambda: self.has_invoices(count))
        print(f"{phase}: {count} orders have the right invoice", flush=True)


def ctl(*arguments: str) -> str:
    return subprocess.check_output([BIN / "unibusctl", *arguments], text=True, timeout=TIMEOUT)


def start_receiver(stack: ExitStack) -> None:
    port = int(subprocess.check_output([sys.executable, Path(__file__).parents[2] / "lib/free-port.py"]))
    with open("spans.jsonl", "w") as spans:
        stack.enter_context(subprocess.Popen([RECEIVER, f"127.0.0.1:{port}"], stdin=subprocess.PIPE, stdout=spans))
    os.environ.update(OTEL_EXPORTER_OTLP_ENDPOINT=f"http://127.0.0.1:{port}", no_proxy="127.0.0.1")


def count_whole_traces() -> int:
    spans = {
        (span["traceId"], span["spanId"]): (attribute["value"]["stringValue"], span["name"], span.get("parentSpanId"))
        for line in Path("spans.jsonl").read_text().splitlines()
        for resource in json.loads(line)["resourceSpans"]
        for attribute in resource["resource"]["attributes"]
        if attribute["key"] == "service.name"
        for scope in resource["scopeSpans"]
        for span in scope["spans"]
    }

    def lineage(trace: str, span: str) -> list[tuple[str, str]]:
        if (trace, span) not in spans:
            return []
        service, name, parent = spans[trace, span]
        return [(service, name), *lineage(trace, parent)]

    return len({trace for trace, span in spans if lineage(trace, span) == TRACE})


def drill(stack: ExitStack) -> None:
    os.environ.update(dict.fromkeys(("HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME"), os.getcwd()))
    cluster = stack.enter_context(closing(DevCluster(BIN, Path.cwd(), os.environ, "--shards", "2")))
    subprocess.check_call([SHOP / "setup"])
    start_receiver(stack)
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))

    def start(part: str) -> Replica:
        return Replica(part, listener.fileno(), stack)

    def deploy() -> None:
        for index, old in enumerate(replicas):
            replicas[index] = start(old.part)
            replicas[index].expect("connected to the cluster")
            old.stop()

    replicas = [start(part) for part in PARTS * 2]
    customer = Customer(listener.getsockname()[1])
    customer.start()
    stack.callback(customer.leaving.set)
    customer.check("start")

    deploy()
    customer.check("rolling deployment")

    for part in PARTS:
        ctl("service", "rotate", part)
    deploy()
    for part in PARTS:
        ctl("service", "rotate", part, "--finish", "--yes")
    customer.check("rotation")
    assert not customer.refusals, f"orders were refused without an outage: {customer.refusals}"

    cluster.do("kill n1 n2 n3")
    latecomers = [start(part) for part in PARTS]
    for replica in replicas + latecomers:
        replica.expect("the cluster is still unavailable")
    assert customer.ask("GET", "/health")[0] == 503
    cluster.do("start n1 n2 n3")
    for replica in replicas + latecomers:
        replica.expect("the cluster is available again")
        assert len(replica.log.read_text().splitlines()) < 40, f"{replica.log} is flooded"
    until("the API is healthy", lambda: customer.ask("GET", "/health")[0] == 200)
    customer.check("outage")
    assert set(customer.refusals) == {503}, customer.refusals

    for replica in replicas:
        replica.stop()
    customer.check("only the replicas that started during the outage")
    customer.leaving.set()
    customer.join()
    customer.check("end", further=0)
    for replica in latecomers:
        replica.stop()

    stored = ctl("sub", "shop.orders", "--from", "earliest", "--until-end", "--raw").count('"item"')
    traces = count_whole_traces()
    print(f"{customer.accepted} orders accepted, {stored} stored, {traces} traced through all three parts")
    assert customer.accepted == stored == traces


try:
    with ExitStack() as cleanup:
        drill(cleanup)
except Exception:
    subprocess.call(["tail", "-n", "15", *sorted(Path().glob("*.log"))])
    raise
