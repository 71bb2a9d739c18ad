"""Checks the gate with the programs and libraries that people put beside it: peers.py BIN_DIR [CHECK...]"""

import base64
import datetime
import getpass
import http.client
import importlib
import importlib.util
import json
import os
import re
import shutil
import ssl
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness import Gate, Lab, Receiver, cluster, expect, forward, free_port, hook, is_listening, request, until

HERE = Path(__file__).resolve().parent
GUIDES = HERE.parents[2] / "docs" / "guides"


def start_gitea(lab: Lab, port: int, password: str) -> None:
    home = Path(lab.stack.enter_context(tempfile.TemporaryDirectory()))
    # Gitea refuses to run as root.
    user = "nobody" if os.geteuid() == 0 else getpass.getuser()
    options: dict[str, Any] = {"cwd": home, "env": lab.environment | {"HOME": str(home), "USER": user}}
    options["env"] |= {"XDG_CONFIG_HOME": str(home), "XDG_DATA_HOME": str(home)}
    settings: dict[str, dict[str, object]] = {
        "DEFAULT": {"RUN_USER": user, "WORK_PATH": home},
        "server": {"HTTP_ADDR": "127.0.0.1", "HTTP_PORT": port, "DISABLE_SSH": "true", "OFFLINE_MODE": "true"},
        "database": {"DB_TYPE": "sqlite3"},
        "security": {"INSTALL_LOCK": "true"},
        "webhook": {"ALLOWED_HOST_LIST": "loopback"},
        "cron.update_checker": {"ENABLED": "false"},
    }
    with open(home / "app.ini", "w") as file:
        for section, values in settings.items():
            print(f"[{section}]", *(f"{key} = {value}" for key, value in values.items()), sep="\n", file=file)
    if os.geteuid() == 0:
        options["user"] = user
        shutil.chown(home, user)
        shutil.chown(home / "app.ini", user)

    program = ["gitea", "--config", str(home / "app.ini")]
    account = ["--username", "dev", "--password", password, "--email", "dev@example.org"]
    lab.run([*program, "migrate"], **options)
    lab.run([*program, "admin", "user", "create", *account, "--must-change-password=false"], **options)
    lab.start("gitea", [*program, "web"], **options)
    until("Gitea listens", lambda: is_listening(port))


def gitea(lab: Lab) -> None:
    lab.unibusctl("room", "create", "ci.gitea")
    gate = Gate(lab, hook("gitea", "ci.gitea"))
    port = free_port()
    password = "only for this check"
    start_gitea(lab, port, password)
    headers = {"Authorization": "Basic " + base64.b64encode(f"dev:{password}".encode()).decode()}
    headers["Content-Type"] = "application/json"

    def api(method: str, path: str, body: object = None) -> None:
        status, answer = request(port, method, f"/api/v1{path}", json.dumps(body).encode(), headers)
        if status >= 300:
            raise SystemExit(f"FAILED: Gitea: {method} {path}: {status} {answer!r}")

    for kind in ("json", "form"):
        before = len(gate.stored("ci.gitea"))
        api("POST", "/user/repos", {"name": kind, "auto_init": True})
        config = {"url": f"http://127.0.0.1:{gate.port}/hooks/gitea", "content_type": kind, "secret": gate.secret}
        events = ["create", "delete"]
        api("POST", f"/repos/dev/{kind}/hooks", {"type": "gitea", "active": True, "events": events, "config": config})
        tags = f"/repos/dev/{kind}/tags"
        changes = [("POST", tags, {"tag_name": "v1"}), ("DELETE", f"{tags}/v1", None)] * 2
        for count, change in enumerate(changes, before + 1):
            api(*change)

            def is_stored(count: int = count) -> bool:
                return len(gate.stored("ci.gitea")) >= count

            until(f"delivery {count} is stored", is_stored)
        found = [
            (next(header["value"] for header in message["headers"] if header["name"] == "event"), body["ref"])
            for message in gate.stored("ci.gitea")[before:]
            for body in [json.loads(message["text"])]
        ]
        expect(f"Gitea's repeated events, as {kind}", found, [("create", "v1"), ("delete", "v1")] * 2)
    gate.stop()


def start_nginx(lab: Lab, gate: Gate) -> int:
    """Starts nginx with the locations that the guide prints."""
    locations = re.findall(r"```nginx\n(.*?)```", (GUIDES / "http-gate.md").read_text(), re.DOTALL)[0]
    port = free_port()
    paths = "".join(f"{kind}_temp_path nginx.tmp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    server = f"server {{ listen 127.0.0.1:{port};\n{locations.replace(':7480', f':{gate.port}')} }}"
    main = "daemon off; master_process off; pid nginx.pid; events {}"
    (lab.work / "nginx.conf").write_text(f"{main} http {{ access_log off; {paths} {server} }}")
    lab.start("nginx", ["nginx", "-p", lab.work, "-c", "nginx.conf", "-e", "stderr"])
    until("nginx listens", lambda: is_listening(port))
    return port


def nginx(lab: Lab) -> None:
    lab.unibusctl("room", "create", "ops.nginx")
    gate = Gate(lab, hook("token", "ops.nginx"))
    port = start_nginx(lab, gate)

    def get(path: str, headers: dict[str, str]) -> http.client.HTTPResponse:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
        lab.stack.callback(connection.close)
        connection.request("GET", f"/rooms/ops.nginx{path}?token={gate.token}", headers=headers)
        return connection.getresponse()

    start = get("", {"Accept": "text/event-stream"}).readline().decode()
    gate.call("POST", "/rooms/ops.nginx", b"during the break")
    events = get("", {"Accept": "text/event-stream", "Last-Event-ID": start.removeprefix("id: ").strip()})
    first = next(line for line in events if line.startswith(b"data: "))
    expect("events pass nginx, and resume from their start", json.loads(first[6:])["text"], "during the break")
    expect("nginx hides the metrics", request(port, "GET", "/metrics")[0], 404)

    body = os.urandom(25_000_000)
    status, answer = request(port, "POST", "/hooks/token", body, {"Authorization": f"Bearer {gate.secret}"})
    expect("a webhook of 25 MB is stored", status, 200)
    file = f"/files/{json.loads(answer)['sequence']}"
    expect("its file is whole", get(file, {}).read() == body, True)

    download = get(file, {})
    gate.kill()
    expect("a download states its length", download.length, len(body))
    try:
        is_deceived = download.read() != body
    except http.client.IncompleteRead:
        is_deceived = False
    expect("a cut download does not look complete", is_deceived, False)

    try:
        status = get("", {"Accept": "text/event-stream"}).status
    except ConnectionError:
        status = 0
    expect("an EventSource gets no status while the gate is down, and so reconnects", status, 0)
    expect("other requests get 502", get("", {}).status, 502)


def alertmanager(lab: Lab) -> None:
    lab.unibusctl("room", "create", "ops.alerts")
    chat = Receiver(lab)
    gate = Gate(lab, hook("alertmanager", "ops.alerts") + forward("ops.alerts", chat.url, "mattermost"))
    gate.await_forward("ops.alerts")
    receivers = re.findall(r"```yaml\n(.*?)```", (GUIDES / "webhooks.md").read_text(), re.DOTALL)[0]
    receivers = receivers.replace(":7480/hooks/alerts", f":{gate.port}/hooks/alertmanager")
    receivers = receivers.replace("/etc/unibus/alerts.secret", str(lab.work / "hook.secret"))
    route = "route: { receiver: unibus, group_wait: 0s, group_interval: 1s }\n"
    (lab.work / "alertmanager.yml").write_text(route + receivers)
    port = free_port()
    flags = ["--config.file=alertmanager.yml", "--storage.path=alertmanager", "--cluster.listen-address="]
    lab.start("alertmanager", ["prometheus-alertmanager", *flags, f"--web.listen-address=127.0.0.1:{port}"])
    until("Alertmanager listens", lambda: is_listening(port))

    def report(times: dict[str, str]) -> None:
        alert = {"labels": {"alertname": "DiskFull", "host": "n1"}, "annotations": {"summary": "95% used"}} | times
        before = len(chat.posts)
        request(port, "POST", "/api/v2/alerts", json.dumps([alert]).encode(), {"Content-Type": "application/json"})
        until("the chat has the alert", lambda: len(chat.posts) > before)

    report({})
    report({"endsAt": datetime.datetime.now(datetime.timezone.utc).isoformat()})
    expected = [f"{status} DiskFull (host=n1): 95% used" for status in ("FIRING", "RESOLVED")]
    shown = [json.loads(post.body)["text"] for post in chat.posts]
    expect("Alertmanager's alerts are lines in a chat", shown, expected)
    gate.stop()


def standardwebhooks(lab: Lab) -> None:
    lab.unibusctl("room", "create", "ops.standard")
    receiver = Receiver(lab)
    gate = Gate(lab, hook("standard", "ops.standard") + forward("ops.standard", receiver.url, "body"))
    gate.await_forward("ops.standard")
    library = importlib.import_module("standardwebhooks").Webhook(gate.secret)

    now = datetime.datetime.now(datetime.timezone.utc)
    body = '{"type": "invoice.paid"}'
    headers = {"webhook-id": "msg_1", "webhook-timestamp": str(int(now.timestamp()))}
    headers["webhook-signature"] = library.sign("msg_1", now, body)
    status, _ = request(gate.port, "POST", "/hooks/standard", body.encode(), headers)
    expect("the gate accepts the signature of standardwebhooks", status, 200)
    until("the message is forwarded", lambda: receiver.posts)
    verified = library.verify(receiver.posts[0].body, receiver.posts[0].headers)
    expect("standardwebhooks accepts the signature of the gate", verified, json.loads(body))
    gate.stop()


def transports(lab: Lab) -> None:
    """Posts through a proxy, to a self-signed certificate, and to one whose authority is in SSL_CERT_FILE."""

    def serving(name: str, address: str, *issuer: str) -> Receiver:
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", f"{name}.key"]
        subject = ["-subj", f"/CN={name}", "-addext", f"subjectAltName=IP:{address}"]
        lab.run(["openssl", "req", "-x509", *key, *subject, *issuer, "-out", f"{name}.pem"])
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(lab.work / f"{name}.pem", lab.work / f"{name}.key")
        return Receiver(lab, tls=tls)

    lab.unibusctl("room", "create", "ops.tls")
    proxy = Receiver(lab)
    own = serving("own", "127.0.0.1")
    misnamed = serving("misnamed", "127.0.0.2")
    leaf = "basicConstraints=critical,CA:FALSE"
    issued = serving("issued", "127.0.0.1", "-CA", "misnamed.pem", "-CAkey", "misnamed.key", "-addext", leaf)
    tables = [
        forward("ops.tls", "http://chat.invalid/in", "body", "proxied"),
        forward("ops.tls", issued.url, "body", "issued"),
        forward("ops.tls", own.url, "body", "own") + 'ca = "own.pem"\n',
        forward("ops.tls", own.url, "body", "other") + 'ca = "misnamed.pem"\n',
        forward("ops.tls", misnamed.url, "body", "misnamed") + 'ca = "misnamed.pem"\n',
    ]
    gate = Gate(lab, "".join(tables), {"HTTP_PROXY": proxy.url, "SSL_CERT_FILE": str(lab.work / "misnamed.pem")})
    until("all forwards run", lambda: request(gate.port, "GET", "/metrics")[1].count(b"_paused{") == len(tables))
    gate.call("POST", "/rooms/ops.tls", b"x")

    until("three posts have arrived", lambda: proxy.posts and issued.posts and own.posts)
    for refusal in ('"other".*self-signed', '"misnamed".*not valid for name'):

        def is_logged(refusal: str = refusal) -> object:
            return re.search(refusal, lab.log("gate"))

        until(f"the gate logs {refusal}", is_logged)
    expect("a post goes through HTTP_PROXY", proxy.posts[0].path, "http://chat.invalid/in")
    expect("only a trusted certificate with the right name gets posts", (len(own.posts), len(misnamed.posts)), (1, 0))
    gate.stop()


def schemathesis(lab: Lab) -> None:
    lab.unibusctl("room", "create", "api.jobs")
    lab.unibusctl("consumer", "put", "api.jobs", "w")
    lab.unibusctl("room", "create", "api.questions", "--ephemeral")
    # These lines continue the table of the token.
    gate = Gate(lab, "".join(f'{right} = [">"]\n' for right in ["read_keys", "write_keys", "locks", "schedules"]))
    gate.call("PUT", "/rooms/api.jobs/files/a.txt", b"content")
    shutil.copy(HERE / "schemathesis.toml", lab.work)
    words = [sys.executable, "-m", "schemathesis.cli", "run", f"http://127.0.0.1:{gate.port}/openapi.json"]
    settings = {"GATE_TOKEN": gate.token, "SCHEMATHESIS_HOOKS": "api_rules", "PYTHONPATH": str(HERE)}
    report = lab.run(words, env=lab.environment | settings | {"PYTHONDONTWRITEBYTECODE": "1"})
    print("-- schemathesis:", *re.findall(r"\d+ generated.*", report))
    gate.stop()


def has_module(name: str) -> bool:
    return importlib.util.find_spec(name) is not None


def main() -> None:
    checks: list[tuple[Callable[[Lab], None], object]] = [
        (gitea, shutil.which("gitea") and shutil.which("git")),
        (nginx, shutil.which("nginx")),
        (alertmanager, shutil.which("prometheus-alertmanager")),
        (standardwebhooks, has_module("standardwebhooks")),
        (transports, True),
        (schemathesis, has_module("schemathesis")),
    ]
    names = [check.__name__ for check, _ in checks]
    wanted = sys.argv[2:] or names
    if not set(wanted) <= set(names):
        raise SystemExit(f"found {wanted}, expected some of {names}")
    with cluster(Path(sys.argv[1])) as lab:
        for check, is_installed in checks:
            if check.__name__ in wanted and is_installed:
                check(lab)
            elif check.__name__ in wanted:
                print(f"SKIPPED: the gate with {check.__name__} (it is not installed)")


if __name__ == "__main__":
    main()
