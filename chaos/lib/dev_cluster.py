"""A cluster of `unibus-node dev` for Python scripts. See docs/guides/test-clusters.md."""

import json
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any


class DevCluster:
    """A cluster that is ready once it is constructed, and ends with this process at the latest."""

    def __init__(self, programs: Path, folder: Path, environment: Mapping[str, str], *options: str) -> None:
        """Starts or resumes the cluster in `folder`/dev."""
        self._log = folder / "dev.log"
        command = [str(programs / "unibus-node"), "dev", "--json", "--control", "--dir", str(folder / "dev"), *options]
        pipe = subprocess.PIPE
        with self._log.open("w") as log:
            self._process = subprocess.Popen(command, env=environment, stdin=pipe, stdout=pipe, stderr=log, text=True)
        self.state = self._read()

    def do(self, command: str) -> None:
        """Runs a command such as `kill n1` or `start n1`, and returns when it is done."""
        print(command, file=self._process.stdin, flush=True)
        self.state = self._read()

    def pids(self) -> list[int]:
        return [node["pid"] for node in self.state["nodes"] if node["pid"]]

    def close(self) -> None:
        """Shuts the nodes down, and waits for their end."""
        if self._process.returncode is None:
            self._process.communicate()

    def _read(self) -> Any:
        assert self._process.stdout
        line = self._process.stdout.readline()
        answer = json.loads(line) if line else {"error": self._log.read_text()}
        if "error" in answer:
            raise RuntimeError(f"unibus-node dev: {answer['error']}")
        return answer
