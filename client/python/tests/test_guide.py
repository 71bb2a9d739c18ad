"""Runs the examples of the guide as printed."""

import contextlib
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support import BIN, CHECKOUT, TIMEOUT

GUIDE = (CHECKOUT / "docs/guides/python.md").read_text()
NAMES = ["hello", "workers", "bot", "state"]
SESSIONS = dict(zip(NAMES, re.findall(r"```console\n(.*?)```", GUIDE, re.DOTALL), strict=True))


def test_the_guide_shows_each_example_whole():
    for example in (CHECKOUT / "client/python/examples").glob("*.py"):
        assert f"<!-- copy of: {example.relative_to(CHECKOUT)} -->\n```python\n{example.read_text()}```" in GUIDE


@pytest.mark.parametrize("name", SESSIONS)
def test_the_commands_print_what_the_guide_shows(cluster, tmp_path, name):
    lines = SESSIONS[name].splitlines()
    script = "\n".join(line.removeprefix("$ ") for line in lines if line.startswith("$ "))
    (tmp_path / "client").symlink_to(CHECKOUT / "client")
    path = os.pathsep.join([str(Path(sys.executable).parent), str(BIN), os.environ["PATH"]])

    options = {"cwd": tmp_path, "env": os.environ | {"PATH": path}, "text": True, "start_new_session": True}
    with subprocess.Popen(["bash", "-ec", script], stdout=subprocess.PIPE, **options) as shell:
        try:
            output, _ = shell.communicate(timeout=TIMEOUT)
        finally:
            # A failing script leaves its background job behind.
            with contextlib.suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)

    assert shell.returncode == 0
    assert output.splitlines() == [line for line in lines if not line.startswith("$ ")]
