"""A stand-in for the kubelets of six machines, a storage driver and the cluster's DNS, for one namespace.

It implements only what the chart uses. A container that a kubelet would have to restart fails the test.
"""

from __future__ import annotations

import base64
import os
import shutil
import subprocess
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from containers import Container, Image, Mount, Network, Spec, run
from control_plane import ControlPlane

NAMESPACE = "bus"
CORE = f"/api/v1/namespaces/{NAMESPACE}"


class Kubelet(threading.Thread):
    """Runs the pods that the scheduler has placed."""

    def __init__(self, api: ControlPlane, network: Network, images: dict[str, Image], folder: Path) -> None:
        super().__init__(daemon=True)
        self.api = api
        self.network = network
        self.images = images
        self.folder = folder
        self.pods: dict[str, Pod] = {}
        self.secrets: dict[str, Any] = {}
        self.stopping = threading.Event()
        # New pods stay pending while this lock is held.
        self.starts = threading.Lock()
        # The kubelets of these machines have died, with their containers.
        self.silent: set[str] = set()
        # These pods are reported as not ready, whatever their probes say.
        self.unready: set[str] = set()
        for name in (f"machine-{letter}" for letter in "abcdef"):
            metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
            status = {"capacity": {"cpu": "4", "memory": "8Gi", "pods": "10"}}
            api.call("POST", "/api/v1/nodes", {"metadata": metadata, "status": status})

    def run(self) -> None:
        while not self.stopping.wait(1):
            pods = self.api.items(f"{CORE}/pods")
            self.secrets = self.api.items(f"{CORE}/secrets?labelSelector=owner!=helm")
            for pod in pods.values():
                uid = pod["metadata"]["uid"]
                if uid not in self.pods and "nodeName" in pod["spec"]:
                    self.pods[uid] = Pod(self, pod)
                    self.pods[uid].start()
            kept = {pod["metadata"]["uid"] for pod in pods.values() if "deletionTimestamp" not in pod["metadata"]}
            for uid in self.pods.keys() - kept:
                self.pods[uid].deleted.set()
            self.provision()
            self.publish_names()

    def volume(self, claim: Any) -> Path:
        return self.folder / f"volumes/{claim['metadata']['uid']}"

    def provision(self) -> None:
        """Gives each new claim a volume that looks like a fresh ext4 file system."""
        for name, claim in self.api.items(f"{CORE}/persistentvolumeclaims").items():
            volume = self.volume(claim)
            if volume.exists():
                continue
            (volume / "lost+found").mkdir(0o700, parents=True)
            spec = {
                "accessModes": claim["spec"]["accessModes"],
                "capacity": claim["spec"]["resources"]["requests"],
                "claimRef": {"namespace": NAMESPACE, "name": name, "uid": claim["metadata"]["uid"]},
                "hostPath": {"path": str(volume)},
            }
            self.api.call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": volume.name}, "spec": spec})

    def publish_names(self) -> None:
        """Names the endpoints that the real controller calls ready. Every Service resolves to its pods' addresses."""
        records = []
        for found in self.api.items(f"/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices").values():
            service = f"{found['metadata']['labels']['kubernetes.io/service-name']}.{NAMESPACE}.svc"
            for endpoint in found["endpoints"] or []:
                if endpoint["conditions"]["ready"]:
                    (address,) = endpoint["addresses"]
                    records.append((address, service))
                    if "hostname" in endpoint:
                        records.append((address, f"{endpoint['hostname']}.{service}"))
        self.network.publish(records)


@dataclass
class Probe:
    spec: Any
    container: Container
    address: str
    due: float = 0
    failures: int = 0
    has_passed: bool = False

    def poll(self) -> bool:
        """Runs the probe if it is due, and returns whether its failures are below the threshold."""
        if time.monotonic() >= self.due:
            self.due = time.monotonic() + self.spec["periodSeconds"]
            self.failures = 0 if self.passes() else self.failures + 1
            self.has_passed |= self.failures == 0
        return bool(self.failures < self.spec["failureThreshold"])

    def passes(self) -> bool:
        timeout = self.spec["timeoutSeconds"]
        if "exec" in self.spec:
            return self.container.succeeds(self.spec["exec"]["command"], timeout)
        get = self.spec["httpGet"]
        url = f"{get['scheme']}://{self.address}:{get['port']}{get['path']}"
        # A kubelet verifies no certificate either.
        command = ["curl", "--fail", "--insecure", "--max-time", str(timeout), url]
        return subprocess.run(command, capture_output=True, check=False).returncode == 0


class Pod(threading.Thread):
    """The life of one pod, from its mounts to its deletion."""

    def __init__(self, kubelet: Kubelet, pod: Any) -> None:
        super().__init__(daemon=True, name=pod["metadata"]["name"])
        self.kubelet = kubelet
        self.api = kubelet.api
        self.uid = pod["metadata"]["uid"]
        self.spec = pod["spec"]
        (self.container,) = self.spec["containers"]
        self.group = self.spec["securityContext"]["fsGroup"]
        self.deleted = threading.Event()
        self.reported: tuple[str, bool] | None = None
        self.address = kubelet.network.attach()

    def run(self) -> None:
        network = self.kubelet.network
        with self.kubelet.starts:
            container = Container(self.describe(), network, self.address, self.kubelet.folder / "running" / self.name)
        self.supervise(container)
        if self.is_silent():
            container.kill()
            network.detach(self.address)
            # The node controller would report that. Nobody confirms the pod's deletion.
            self.report("Running", is_ready=False)
            return
        time.sleep(self.container.get("lifecycle", {}).get("preStop", {}).get("sleep", {}).get("seconds", 0))
        container.stop()
        network.detach(self.address)
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}}
        self.api.call("DELETE", f"{CORE}/pods/{self.name}", options, tolerate=(404, 409))

    def is_silent(self) -> bool:
        return self.spec["nodeName"] in self.kubelet.silent

    def describe(self) -> Spec:
        assert self.container["securityContext"]["readOnlyRootFilesystem"] and not self.spec["enableServiceLinks"]
        image = self.kubelet.images[self.container["image"]]
        volumes = {volume["name"]: volume for volume in self.spec["volumes"]}
        mounts = []
        for mount in self.container["volumeMounts"]:
            assert "subPath" not in mount
            volume = volumes[mount["name"]]
            source = self.project(volume) if "projected" in volume else self.writable(volume)
            mounts.append(Mount(source, mount["mountPath"], mount.get("readOnly", False)))
        return Spec(
            hostname=self.name,
            image=image,
            command=image.command(self.container.get("command"), self.container.get("args")),
            env={variable["name"]: self.value(variable) for variable in self.container["env"]},
            user="{runAsUser}:{runAsGroup}".format(**self.spec["securityContext"]),
            groups=str(self.group),
            mounts=mounts,
        )

    def value(self, variable: Any) -> str:
        match variable.get("valueFrom"):
            case None:
                return str(variable.get("value", ""))
            case {"fieldRef": {"fieldPath": "metadata.name"}}:
                return self.name
            case {"configMapKeyRef": {"name": name, "key": key}}:
                return str(self.api.call("GET", f"{CORE}/configmaps/{name}")["data"][key])
        raise NotImplementedError(variable)

    def writable(self, volume: Any) -> Path:
        """Applies fsGroup to all files at every mount, as drivers do that ignore fsGroupChangePolicy."""
        if "emptyDir" in volume:
            folder = self.kubelet.folder / f"scratch/{self.uid}/{volume['name']}"
            folder.mkdir(parents=True)
            folder.chmod(0o777)
        else:
            name = volume["persistentVolumeClaim"]["claimName"]
            folder = self.kubelet.volume(self.api.call("GET", f"{CORE}/persistentvolumeclaims/{name}"))
        run("chgrp", "-R", str(self.group), folder)
        run("chmod", "-R", "ug+rwX", folder)
        run("find", folder, "-type", "d", "-exec", "chmod", "g+s", "{}", "+")
        return folder

    def project(self, volume: Any) -> Path:
        """Writes Secrets as a kubelet does: each file is a link through `..data`, which an update swaps."""
        folder = self.kubelet.folder / f"secrets/{self.uid}/{volume['name']}"
        sources = [source["secret"] for source in volume["projected"]["sources"]]
        secrets = [self.kubelet.secrets[source["name"]] for source in sources]
        version = folder / (".." + "_".join(secret["metadata"]["resourceVersion"] for secret in secrets))
        if version.exists():
            return folder

        version.mkdir(parents=True)
        for source, secret in zip(sources, secrets):
            for item in source.get("items") or [{"key": key, "path": key} for key in secret["data"]]:
                file = version / item["path"]
                file.write_bytes(base64.b64decode(secret["data"][item["key"]]))
                file.chmod(volume["projected"]["defaultMode"] | 0o440)
                os.chown(file, 0, self.group)
                if not (folder / file.name).is_symlink():
                    (folder / file.name).symlink_to(f"..data/{file.name}")
        (folder / "..new").symlink_to(version.name)
        (folder / "..new").replace(folder / "..data")
        for old in set(folder.glob("..[0-9]*")) - {version}:
            shutil.rmtree(old)
        return folder

    def supervise(self, container: Container) -> None:
        """Updates Secrets, runs the probes and reports the status, until the pod is deleted."""
        specs = (self.container.get(f"{kind}Probe") for kind in ("startup", "liveness", "readiness"))
        startup, liveness, readiness = (Probe(spec, container, self.address) if spec else None for spec in specs)
        self.report("Running", is_ready=False)
        while not self.deleted.wait(0.5) and not self.is_silent():
            for volume in self.spec["volumes"]:
                if "projected" in volume:
                    self.project(volume)
            if (code := container.process.poll()) is not None:
                assert code == 0 and self.spec["restartPolicy"] == "Never", f"{self.name} exited with code {code}"
                self.report("Succeeded", is_ready=False)
            elif startup and not startup.has_passed:
                assert startup.poll(), f"{self.name} failed its startup probe"
            else:
                assert not liveness or liveness.poll(), f"{self.name} failed its liveness probe"
                is_ready = not readiness or (readiness.poll() and readiness.has_passed)
                self.report("Running", is_ready=is_ready and self.name not in self.kubelet.unready)

    def report(self, phase: str, is_ready: bool) -> None:
        if self.reported == (phase, is_ready):
            return
        self.reported = (phase, is_ready)
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}
        status = {"phase": phase, "podIP": self.address, "podIPs": [{"ip": self.address}], "conditions": [ready]}
        self.api.call("PATCH", f"{CORE}/pods/{self.name}/status", {"status": status})
