"""Plays docs/operating/containers.md, and checks its promises. `chaos/drills/kubernetes/run` starts it."""

from __future__ import annotations

import itertools
import json
import os
import re
import shutil
import ssl
import subprocess
import sys
import threading
import time
import traceback
from pathlib import Path
from typing import Any

from compose_engine import Engine
from containers import TIMEOUT, Image, Network, run, until
from control_plane import ControlPlane
from kubelet import CORE, Kubelet

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "deploy"))
from package import chart, image

ROOT = Path(__file__).resolve().parents[3]
WORK, BIN, OLD_BIN = map(Path, sys.argv[1:4])
STARTED = time.monotonic()
NODES = ["unibus-0", "unibus-1", "unibus-2"]
# The last release whose compose.yaml keeps the data in the plan.
OLD_COMPOSE = "1220858b"
# Compose must work for a user that the image does not know.
DEVELOPER = 1234
# The default time limits would judge the machine's speed. The API server would pass `exec` and `logs` to a kubelet.
# No terminal answers the question that opens a cluster.
PRELUDE = f"""unibusctl() {{
  if [ "$1" = check ]; then set -- "$@" --warn {TIMEOUT}s --critical {TIMEOUT}s; fi
  if [ "$1 ${{2-}}" = "trust open" ]; then set -- "$@" --yes; fi
  command unibusctl --timeout {TIMEOUT}s "$@"
}}
unibus-node() {{
  if [ "$1" = install ] && [ -d lost-plan ]; then set -- "$@" --yes; fi
  command unibus-node "$@"
}}
kubectl() {{
  case $1 in
    exec) if [ "$2" = -i ]; then sh "{WORK}/running/$3/exec" "${{@:5}}"
          else sh "{WORK}/running/$2/exec" "${{@:4}}" </dev/null; fi ;;
    logs) cat "{WORK}/running/$2/log" ;;
    *) command kubectl "$@" ;;
  esac
}}
"""


def say(text: str) -> None:
    print(f"-- {time.monotonic() - STARTED:3.0f} s: {text}")


def shell(script: str) -> str:
    return run("bash", "-euo", "pipefail", "-c", PRELUDE + script)


def refused(command: str, reason: str) -> str:
    """Runs a command that must fail and name the reason, and returns its output."""
    output = shell(f"! {command} 2>&1")
    assert reason in output, f"{command}: expected {reason!r}, found {output}"
    return output


def section(heading: str) -> str:
    """Saves the files of a section of the manual in the current directory, and returns its commands."""
    say(f"the manual: {heading}")
    sections = re.split(r"^##+ ", (ROOT / "docs/operating/containers.md").read_text(), flags=re.MULTILINE)
    (text,) = (text for text in sections if text.startswith(heading + "\n"))
    for name, content in re.findall(r"<!-- save as: (\S+) -->\n```\w+\n(.*?)```", text, re.DOTALL):
        Path(name).write_text(content)
    (commands,) = re.findall(r"```sh\n(.*?)```", text, re.DOTALL)
    return str(commands)


def build_image(programs: Path, folder: Path) -> Image:
    """Makes the image as a release does."""
    folder.mkdir()
    stripped = [folder / "unibus-node", folder / "unibusctl"]
    for program in stripped:
        run("strip", "-o", program, programs / program.name)
    image.write(stripped, {}, folder / "image.tar", "amd64", 0, {"version": "test"})
    return Image(folder / "image.tar", folder)


class Load:
    """One publisher that sends numbered lines to an encrypted room, and must never fail."""

    def __init__(self) -> None:
        shell("unibusctl room create ops.load")
        command = ["unibusctl", "--timeout", f"{TIMEOUT}s", "pub", "ops.load", "--lines"]
        self.publisher = subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0)
        self.sent = 0
        self.stopping = threading.Event()
        self.feeder = threading.Thread(target=self.feed, daemon=True)
        self.feeder.start()

    def feed(self) -> None:
        assert self.publisher.stdin
        with self.publisher.stdin as pipe:
            while not self.stopping.wait(0.1):
                pipe.write(b"%d\n" % self.sent)
                self.sent += 1

    def stored(self, start: str) -> list[int]:
        return list(map(int, shell(f"unibusctl sub ops.load {start} --until-end --raw").split()))

    def keeps_up(self) -> None:
        sent = self.sent
        until("the publisher stores further messages", lambda: max(self.stored("--last 1"), default=-1) >= sent)

    def finish(self) -> None:
        """Returns when every line is acknowledged."""
        self.stopping.set()
        self.feeder.join(TIMEOUT)
        assert self.publisher.wait(TIMEOUT) == 0

    def verify(self) -> None:
        stored = self.stored("--from earliest")
        assert stored == list(range(self.sent)), "messages are missing, doubled or out of order"
        # Exit code 3 means that a group was not compared, as during an election. A difference fails at once.
        compare = "if unibusctl verify; then echo complete; else [ $? = 3 ]; fi"
        until("a comparison of all replicas", lambda: shell(compare).endswith("complete\n"))
        say(f"all {self.sent} acknowledged messages are there, once and in order")


class Kubernetes:
    """The life of one installation of the chart."""

    def __init__(self, network: Network, built: Image) -> None:
        self.api = ControlPlane(WORK / "control-plane", os.environ["KUBECONFIG"])
        images = {f"registry.example.org/unibus:{tag}": built for tag in ("1.0.0", "1.0.0-next")}
        self.kubelet = Kubelet(self.api, network, images, WORK)
        self.kubelet.start()
        self.alerts = itertools.count()

    def play(self) -> None:
        self.install()
        self.check_values()
        self.add_gate()

        load = Load()
        events = [self.collect_metrics, self.upgrade, self.upgrade_beside_unready_pod, self.renew]
        for event in [*events, self.lose_one_volume, self.lose_a_machine, *[self.grow_and_shrink] * 2]:
            event()
            load.keeps_up()
        self.evict(load)
        load.finish()
        load.verify()
        self.post_alert()

        shell("unibusctl backup create backup/")
        for event in (self.reinstall, self.lose_two_volumes, self.lose_all_volumes, self.lose_one_volume):
            event()
            load.verify()
            self.post_alert()

        self.uninstall()
        self.kubelet.stopping.set()
        self.kubelet.join()
        self.api.stop()

    def pods(self) -> dict[str, Any]:
        return self.api.items(f"{CORE}/pods?labelSelector=app.kubernetes.io/component=node")

    def uids(self) -> set[str]:
        return {pod["metadata"]["uid"] for pod in self.pods().values()}

    def ready(self) -> list[str]:
        return [
            name
            for name, pod in self.pods().items()
            for condition in pod["status"].get("conditions", [])
            if (condition["type"], condition["status"]) == ("Ready", "True")
            and "deletionTimestamp" not in pod["metadata"]
        ]

    def wait_until_ready(self) -> None:
        until("three ready pods", lambda: self.ready() == NODES)

    def voters(self) -> dict[str, object]:
        """The ids of the voting nodes, by name."""
        nodes = json.loads(shell("unibusctl node list --json"))["nodes"]
        return {node["name"]: node["node_id"] for node in nodes if node["state"] == "voter"}

    def install(self) -> None:
        chart.write(Path("unibus_test_chart.tgz"), "1.0.0", 0)
        commands = section("Install on Kubernetes")
        # Five nodes share this machine with a control plane. If it is busy, the default timing causes many elections.
        with Path("values.yaml").open("a") as values:
            values.write("env: {UNIBUS_NODE_TIMING_HEARTBEAT_MS: 1s}\n")
        shell(commands)
        shell(section("Connect"))
        assert len({pod["spec"]["nodeName"] for pod in self.pods().values()}) == 3
        assert len(shell("kubectl get controllerrevisions -o name").split()) == 1, "withdrawing formUntil restarts pods"

    def check_values(self) -> None:
        say("wrong values are refused, and rendering grants no permission to form")
        shell("helm lint --strict ./unibus -f values.yaml")
        template = "helm template unibus ./unibus -f values.yaml"
        assert 'until: ""' in shell(template)
        for value in ("formUntil=1h", "nodes=6", "bundleSecret=", "replicas=3", "env.UNIBUS_NODE_FORM_UNTIL=x"):
            refused(f"{template} --set {value}", value.partition("=")[0])
        refused(f"{template} --set gate.enabled=true", "gate.secret")
        refused("helm upgrade unibus ./unibus -f values.yaml --set recover.node=unibus-0", "recover.node")
        refused(f"{template} --set recover.node=other-0", "recover.node")
        refused(f"{template} --set image.repository=unibus:1", "image.repository")
        for name in ("my.bus", "1bus", "a" * 53):
            refused(f"helm template {name} ./unibus -f values.yaml", "release name")
        others = (
            "antiAffinity.required=false,storage.className=fast,user=null,env.UNIBUS_NODE_LOG=debug,"
            "podAnnotations.a=b,nodeSelector.a=b,tolerations[0].operator=Exists,image.pullSecrets[0].name=a"
        )
        admit = "kubectl create --dry-run=server --warnings-as-errors -f -"
        shell(f"helm template other ./unibus -f values.yaml --set '{others}' | {admit}")

    def add_gate(self) -> None:
        names = "-subj /CN=gate -addext subjectAltName=DNS:unibus-gate.bus.svc"
        shell(f"openssl req -x509 -newkey rsa:2048 -nodes -keyout tls.key -out tls.crt {names}")
        shell(section("Add the gate"))
        self.post_alert()
        assert "Read-only" not in shell("cat running/unibus-gate-*/log")

    def post_alert(self) -> None:
        alert = f"alert-{next(self.alerts)}"
        shell(
            f"""curl --fail-with-body -sS --retry {TIMEOUT} --retry-delay 1 --retry-all-errors --cacert tls.crt \
            -H @<(echo "Authorization: Bearer $(cat ci.token)") -d {alert} \
            https://unibus-gate.bus.svc:7480/rooms/ops.alerts"""
        )
        assert alert in shell("unibusctl sub ops.alerts --from earliest --until-end --raw")

    def collect_metrics(self) -> None:
        shell(section("Collect metrics"))
        scrape = "curl --fail -sS --cacert plan/unibus-0/client-ca.crt https://unibus.bus.svc:7402/metrics"
        assert "unibus_" in shell(f'{scrape} -H @<(echo "Authorization: Bearer $(cat metrics.token)")')
        refused(scrape, "401")

    def upgrade(self) -> None:
        voters = self.voters()
        chart.write(Path("unibus_test_chart.tgz"), "1.0.0+next", 0)
        shell(section("Upgrade"))
        assert all(pod["spec"]["containers"][0]["image"].endswith("-next") for pod in self.pods().values())
        assert self.voters() == voters, "a restart has used a spare"

    def upgrade_beside_unready_pod(self) -> None:
        say("an upgrade beside an unready pod restarts no node, and the next one restarts all")
        before = self.uids()
        self.kubelet.unready.add(NODES[0])
        until("an unready pod", lambda: self.ready() == NODES[1:])
        upgrade = "helm upgrade unibus ./unibus -f values.yaml --set podAnnotations.round=second"
        assert "NO NODE WAS RESTARTED" in shell(upgrade)
        # The controller acts within a second.
        time.sleep(5)
        assert self.uids() == before and self.ready() == NODES[1:]

        self.kubelet.unready.clear()
        self.wait_until_ready()
        shell(f"{upgrade} --wait")
        assert not self.uids() & before
        with Path("values.yaml").open("a") as values:
            values.write("podAnnotations: {round: second}\n")

    def lose_a_machine(self) -> None:
        before = self.voters()
        machine = self.pods()["unibus-1"]["spec"]["nodeName"]
        self.kubelet.silent.add(machine)
        until("an unready pod", lambda: "unibus-1" not in self.ready())
        shell(section("A dead machine").replace("machine-b", machine))
        self.wait_until_ready()
        assert self.voters()["unibus-1"] != before["unibus-1"]
        # The gate's pods may have been there too.
        shell(f"kubectl delete pod --force --field-selector spec.nodeName={machine}")

    def grow_and_shrink(self) -> None:
        three = Path("cluster.toml").read_text()
        pods = self.uids()
        added = ["unibus-3", "unibus-4"]
        entries = (f'[[node]]\nname = "{name}"\nhost = "{name}.unibus.bus.svc"\n' for name in added)
        Path("cluster.toml").write_text(three + "".join(entries))
        shell(section("Grow to five nodes"))
        assert sorted(self.voters()) == NODES + added

        Path("cluster.toml").write_text(three)
        shell(section("Shrink to three nodes"))
        until("nothing needs attention", lambda: '"items":[]' in shell("unibusctl status --json"))
        assert sorted(self.voters()) == NODES and self.uids() == pods

    def evict(self, load: Load) -> None:
        say("a second eviction is refused, and the healed node makes a quorum during the first")

        def ask(name: str) -> Any:
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
            return self.api.call("POST", f"{CORE}/pods/{name}/eviction", eviction, tolerate=(429,))

        with self.kubelet.starts:
            before = self.uids()
            until("an eviction", lambda: ask("unibus-0")["status"] == "Success")
            until("a new pod", lambda: self.uids() - before)
            assert "disruption budget" in ask("unibus-1").get("message", "")
            load.keeps_up()
        self.wait_until_ready()

    def renew(self) -> None:
        def is_current(node: str) -> bool:
            served = ssl.get_server_certificate((f"{node}.unibus.bus.svc", 7400))
            return "".join(served.split()) in "".join(Path(f"plan/{node}/client.crt").read_text().split())

        pods = self.uids()
        old = Path("plan/unibus-0/client.crt").read_text()
        shell(section("Renew the certificates"))
        assert Path("plan/unibus-0/client.crt").read_text() != old
        until("the nodes serve the new certificates", lambda: all(map(is_current, NODES)))
        assert self.uids() == pods

    def lose_one_volume(self) -> None:
        before = self.voters()
        shell(section("One volume"))
        self.wait_until_ready()
        # The disruption budget takes a ready pod for a voter.
        after = self.voters()
        assert sorted(after) == NODES, after
        assert [name for name in NODES if after[name] != before[name]] == ["unibus-1"], after

    def uninstall(self) -> None:
        shell("helm uninstall unibus")
        until("no pods", lambda: not self.api.items(f"{CORE}/pods"))

    def reinstall(self) -> None:
        say("a new installation continues with the volumes")
        self.uninstall()
        shell("helm install unibus ./unibus -f values.yaml --wait")

    def lose(self, nodes: list[str], remedy: str) -> None:
        """Deletes volumes. Their nodes must stay alive, unready and blank, and name the remedy."""
        say(f"{len(nodes)} blank nodes neither heal nor form, even after an upgrade that keeps an old formUntil")
        with self.kubelet.starts:
            run("kubectl", "delete", "pvc", "--wait=false", *(f"data-{node}" for node in nodes))
            run("kubectl", "delete", "pod", *nodes)
            shell("helm upgrade unibus ./unibus -f values.yaml --set formUntil=$(date -u -d '1 minute ago' +%FT%TZ)")

        def reason(node: str) -> str:
            return shell(f"! kubectl exec {node} -- unibus-node probe readyz 2>&1")

        until(f"the nodes name {remedy}", lambda: all(remedy in reason(node) for node in nodes))
        # Forming and healing begin within seconds where they are allowed.
        time.sleep(20)
        until("no ready pod", lambda: not self.ready())
        print(reason(nodes[0]))
        claims = self.api.items(f"{CORE}/persistentvolumeclaims")
        for node in nodes:
            assert not (self.kubelet.volume(claims[f"data-{node}"]) / "data/wal").exists(), f"{node} is not blank"

    def lose_two_volumes(self) -> None:
        self.lose(NODES[1:], "unibus-node recover")
        print(shell(section("Two volumes")))
        assert sorted(self.voters()) == NODES

    def lose_all_volumes(self) -> None:
        self.lose(NODES, "unibus-node restore")
        shell(section("All volumes"))


class Compose:
    """A project in a folder of its own, whose commands run as an ordinary user."""

    def __init__(self, name: str, network: Network, built: Image) -> None:
        self.engine = Engine(network, WORK)
        self.image = built
        self.folder = WORK / name
        self.folder.mkdir()
        os.chown(self.folder, DEVELOPER, DEVELOPER)
        os.chdir(self.folder)

    def play(self, script: str) -> str:
        """Runs a script line by line with the image's programs, and returns the output of its last command."""
        user = ["setpriv", f"--reuid={DEVELOPER}", f"--regid={DEVELOPER}", "--clear-groups"]
        env = ["env", f"HOME={self.folder}", f"PATH={self.image.root}/usr/bin:/usr/bin:/bin"]
        output = ""
        for line in script.replace("\\\n", "").strip().splitlines():
            variables, is_up, _ = line.partition("docker compose up --wait")
            if is_up:
                self.engine.up(shell(f"{variables} docker-compose config --format json"), self.image)
            elif line == "docker compose down":
                self.engine.down()
            else:
                assert "docker" not in line, f"the stand-in does not know: {line}"
                output = run(*user, *env, "bash", "-ec", PRELUDE + line)
        return output

    def use_current_files(self) -> None:
        for name in ("compose.yaml", "compose-cluster.toml"):
            shutil.copy(ROOT / "deploy" / name, name)

    def publish(self) -> None:
        self.play("unibusctl room create ops.kept && unibusctl pub ops.kept hello")

    def verify_and_stop(self) -> None:
        assert self.play("unibusctl verify\nunibusctl sub ops.kept --from earliest --until-end --raw") == "hello"
        self.engine.down()


def compose_heals(network: Network, built: Image) -> None:
    project = Compose("fresh", network, built)
    project.use_current_files()
    project.play(section("Compose"))
    project.publish()

    say("a named volume is lost while the project is down")
    project.play("docker compose down")
    shutil.rmtree(WORK / "fresh_n2")
    project.play("docker compose up --wait")
    project.verify_and_stop()


def compose_keeps_released_data(network: Network, built: Image) -> None:
    say("a cluster from the released compose.yaml")
    project = Compose("released", network, built if OLD_BIN == BIN else build_image(OLD_BIN, WORK / "old-image"))
    for name in ("compose.yaml", "compose-cluster.toml"):
        released = run("git", "-c", f"safe.directory={ROOT}", "show", f"{OLD_COMPOSE}:deploy/{name}", cwd=ROOT)
        Path(name).write_text(released)
    Path(".env").write_text(f"UNIBUS_USER={DEVELOPER}:{DEVELOPER}\n")
    project.play("unibus-node plan compose-cluster.toml --out plan/\ndocker compose up --wait")
    project.play("unibusctl identity new alice && cp alice.pub plan/n1/")
    add = ["unibus-node", "admin", "add", "--config", "/etc/unibus/node.toml", "--key", "/etc/unibus/alice.pub"]
    assert project.engine.containers["n1"].succeeds(add, TIMEOUT)
    project.play("unibusctl profile add old --identity alice.identity --ca plan/n1/client-ca.crt --node localhost:7400")
    project.play("unibusctl trust init --yes")
    project.publish()

    say("the released compose.yaml works with the current image")
    project.image = built
    project.play("docker compose down\ndocker compose up --wait")
    # The last release has no access log. Beginning it needs the new feature level, as `room list` does.
    project.play("until unibusctl room list; do sleep 1; done\nunibusctl trust init --yes")

    project.use_current_files()
    project.play(section("Keep data that is in the plan"))
    project.verify_and_stop()


def fail(error: BaseException | None) -> None:
    """Ends the run from any thread. The kernel then ends all other processes of the namespace."""
    for log in sorted([*WORK.glob("control-plane/*.log"), *WORK.glob("running/*/log")]):
        print(f"==> {log.relative_to(WORK)}", *log.read_text().splitlines()[-20:], sep="\n")
    traceback.print_exception(error)
    print("FAILED: Kubernetes and Compose")
    os._exit(1)


def main() -> None:
    parts = sys.argv[4:] or ["chart", "compose"]
    if not set(parts) <= {"chart", "compose"}:
        sys.exit(f"found {' '.join(parts)}, expected chart or compose")
    sys.excepthook = lambda _kind, error, _trace: fail(error)
    threading.excepthook = lambda failure: fail(failure.exc_value)
    os.umask(0o022)
    WORK.chmod(0o711)
    os.chdir(WORK)

    network = Network(WORK)
    built = build_image(BIN, WORK / "image")
    if "chart" in parts:
        Kubernetes(network, built).play()
    if "compose" in parts:
        compose_heals(network, built)
        compose_keeps_released_data(network, built)
    say(f"{' and '.join(parts)} passed")


if __name__ == "__main__":
    main()
