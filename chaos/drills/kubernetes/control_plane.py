"""A real Kubernetes control plane on the loopback interface of a private network namespace."""

from __future__ import annotations

import json
import secrets
import ssl
import subprocess
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

from containers import TIMEOUT, run, until

SERVER = "https://127.0.0.1:6443"
ETCD = "http://127.0.0.1:2379"
CONTROLLERS = (
    "statefulset,deployment,replicaset,disruption,endpointslice,serviceaccount,garbagecollector,"
    "persistentvolume-binder,pvc-protection"
)


class ControlPlane:
    """Starts etcd, the API server, the controller manager and the scheduler, and writes $KUBECONFIG for them."""

    def __init__(self, folder: Path, kubeconfig: str) -> None:
        self.folder = folder
        self.processes: list[subprocess.Popen[bytes]] = []
        self.token = secrets.token_hex()
        folder.mkdir()
        (folder / "tokens.csv").write_text(f"{self.token},admin,1,system:masters\n")
        run("openssl", "genrsa", "-out", folder / "accounts.key", "2048")
        authority = folder / "certs/apiserver.crt"
        config = {
            "clusters": [{"name": "test", "cluster": {"server": SERVER, "certificate-authority": str(authority)}}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        Path(kubeconfig).touch(0o600)
        Path(kubeconfig).write_text(json.dumps(config))

        self.start("etcd", f"--unsafe-no-fsync --listen-client-urls {ETCD} --advertise-client-urls {ETCD}")
        self.start(
            "kube-apiserver",
            f"""--etcd-servers {ETCD} --cert-dir certs --bind-address 127.0.0.1 --advertise-address 127.0.0.1
            --endpoint-reconciler-type none --token-auth-file tokens.csv --authorization-mode RBAC
            --service-account-key-file accounts.key --service-account-signing-key-file accounts.key
            --service-account-issuer {SERVER} --service-cluster-ip-range 10.96.0.0/24
            --disable-admission-plugins TaintNodesByCondition""",
        )
        ask = ["kubectl", "get", "--raw", "/readyz"]
        until("a ready API server", lambda: subprocess.run(ask, capture_output=True, check=False).returncode == 0)
        self.tls = ssl.create_default_context(cafile=authority)
        common = f"--kubeconfig {kubeconfig} --leader-elect=false --secure-port 0"
        self.start("kube-controller-manager", f"{common} --controllers {CONTROLLERS} --pvclaimbinder-sync-period 2s")
        self.start("kube-scheduler", common)

    def start(self, program: str, flags: str) -> None:
        with (self.folder / f"{program}.log").open("w") as log:
            self.processes.append(subprocess.Popen([program, *flags.split()], cwd=self.folder, stdout=log, stderr=log))

    def stop(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait()

    def call(self, method: str, path: str, body: object = None, tolerate: tuple[int, ...] = ()) -> Any:
        """Calls the API. For an HTTP status in `tolerate`, it returns the error's Status object."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(SERVER + path, data, headers, method=method)
        try:
            with urllib.request.urlopen(request, context=self.tls, timeout=TIMEOUT) as answer:
                return json.load(answer)
        except urllib.error.HTTPError as error:
            assert error.code in tolerate, f"{method} {path}: {error.read().decode()}"
            return json.load(error)

    def items(self, path: str) -> dict[str, Any]:
        """Lists objects by name."""
        return {item["metadata"]["name"]: item for item in self.call("GET", path)["items"]}
