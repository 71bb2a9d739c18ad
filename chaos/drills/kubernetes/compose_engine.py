"""A stand-in for `docker compose up --wait` and `down`, which runs the output of the real `docker-compose config`."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

from containers import TIMEOUT, Container, Image, Mount, Network, Spec, run, until


class Engine:
    """Runs one project at a time."""

    def __init__(self, network: Network, folder: Path) -> None:
        self.network = network
        self.folder = folder
        self.containers: dict[str, Container] = {}
        self.addresses: dict[str, str] = {}
        self.proxies: list[subprocess.Popen[bytes]] = []

    def up(self, config: str, image: Image) -> None:
        """Starts the services, and waits until their health checks pass."""
        project = json.loads(config)
        services = project["services"]
        self.addresses = {name: self.network.attach() for name in services}
        self.network.publish([(address, name) for name, address in self.addresses.items()])
        for name, service in services.items():
            address = self.addresses[name]
            spec = Spec(
                hostname=service.get("hostname", "container-id"),
                image=image,
                command=image.command(service.get("entrypoint"), service.get("command")),
                env=service.get("environment", {}),
                user=service["user"],
                groups="",
                mounts=[self.mount(project, volume, image) for volume in service["volumes"]],
            )
            self.containers[name] = Container(spec, self.network, address, self.folder / "running" / name)
            for port in service["ports"]:
                listen = f"TCP4-LISTEN:{port['published']},bind={port['host_ip']},fork,reuseaddr,nodelay"
                proxy = ["socat", listen, f"TCP4:{address}:{port['target']},nodelay"]
                self.proxies.append(subprocess.Popen(proxy, stderr=subprocess.DEVNULL))
        until("healthy services", lambda: all(self.is_healthy(name, service) for name, service in services.items()))

    def is_healthy(self, name: str, service: Any) -> bool:
        kind, *command = service["healthcheck"]["test"]
        assert kind == "CMD", "the image has no shell"
        assert self.containers[name].process.poll() is None, f"{name} has exited"
        return self.containers[name].succeeds(command, TIMEOUT)

    def mount(self, project: Any, volume: Any, image: Image) -> Mount:
        source = Path(volume["source"])
        if volume["type"] == "volume":
            source = self.folder / project["volumes"][volume["source"]]["name"]
            # A new volume takes the owner and mode of the image's folder.
            if not source.exists():
                run("cp", "--archive", f"{image.root}{volume['target']}", source)
        return Mount(source, volume["target"], volume.get("read_only", False))

    def down(self) -> None:
        for proxy in self.proxies:
            proxy.terminate()
            proxy.wait()
        for name, container in self.containers.items():
            container.stop()
            self.network.detach(self.addresses[name])
        self.proxies.clear()
        self.containers.clear()
