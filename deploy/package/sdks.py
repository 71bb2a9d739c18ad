"""The packages of the SDKs for Python and TypeScript, each with the library inside."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from .target import Target

LIBRARY = "libunibus.so"


def write(root: Path, library: Path, target: Target, out: Path, epoch: int) -> None:
    """Builds the wheel, and the npm tarball unless the target is foreign, from the last commit of `root` into `out`."""
    with tempfile.TemporaryDirectory() as name:
        scratch = Path(name)
        sources = scratch / "sources"
        stripped = scratch / LIBRARY
        env = os.environ | {"UNIBUS_LIBRARY": str(stripped), "SOURCE_DATE_EPOCH": str(epoch)}

        def run(*command: str | Path, cwd: Path = scratch) -> None:
            code = subprocess.run(command, check=False, cwd=cwd, env=env, stdout=sys.stderr).returncode
            if code != 0:
                sys.exit(f"release: {' '.join(map(str, command))}: exit code {code}")

        run("git", "clone", "--quiet", root, sources)
        run(target.tool("strip"), "-o", stripped, library)

        run(sys.executable, "-m", "venv", "python")
        pip = (scratch / "python/bin/pip", "--quiet", "--disable-pip-version-check")
        run(*pip, "wheel", "--wheel-dir", out, sources / "client/python")

        if target.is_foreign:
            reason = f"`npm pack` loads the library, which is for {target.machine}"
            remedy = f"run `npm pack` in client/typescript on an {target.machine} machine"
            print(f"warning: the SDK for TypeScript is left out, because {reason}; {remedy}", file=sys.stderr)
            return
        if shutil.which("npm") is None:
            sys.exit("release: npm is not installed, which the package for TypeScript needs")
        run("npm", "pack", "--loglevel", "error", "--pack-destination", out, cwd=sources / "client/typescript")
