"""The system that a release is for, and the tools that handle its programs on the building machine."""

from __future__ import annotations

import os
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Machine:
    """The names of a processor architecture."""

    debian: str
    """Name in Debian packages and container images."""
    elf: int
    """Value of `e_machine` in a program's header."""
    loader: Path


MACHINES = {
    "x86_64": Machine("amd64", 62, Path("/lib64/ld-linux-x86-64.so.2")),
    "aarch64": Machine("arm64", 183, Path("/lib/ld-linux-aarch64.so.1")),
}
TRIPLES = {f"{machine}-unknown-linux-gnu": machine for machine in MACHINES}
E_MACHINE = slice(18, 20)


@dataclass(frozen=True)
class Target:
    """The system that runs the programs."""

    triple: str
    """Rust's name for the system."""
    machine: str
    """The processor architecture, as `uname -m` prints it."""

    @property
    def is_foreign(self) -> bool:
        """Whether the building machine has another architecture."""
        return self.machine != os.uname().machine

    @property
    def architecture(self) -> str:
        """The architecture's name in Debian packages and container images."""
        return MACHINES[self.machine].debian if self.machine in MACHINES else self.machine

    def tool(self, name: str) -> str:
        """The name of `gcc`, or of a program of binutils, for this target."""
        return f"{self.machine}-linux-gnu-{name}" if self.is_foreign else name

    @property
    def emulator(self) -> list[str]:
        """The words that go before a program of this target to run it."""
        return [f"qemu-{self.machine}"] if self.is_foreign else []

    @property
    def ldd(self) -> list[str]:
        """The words that go before a program of this target to list its libraries, as `ldd` does."""
        return [*self.emulator, str(MACHINES[self.machine].loader), "--list"] if self.is_foreign else ["ldd"]

    def require_tools(self, will_build: bool) -> None:
        """Exits if a foreign target lacks a tool, because the build before its first use takes an hour."""
        if not self.is_foreign:
            return
        suffix = f"{self.machine.replace('_', '-')}-linux-gnu"
        packages = {self.tool("strip"): f"binutils-{suffix}", self.emulator[0]: "qemu-user"}
        if will_build:
            packages[self.tool("gcc")] = f"crossbuild-essential-{self.architecture}"
        missing = {tool: package for tool, package in packages.items() if shutil.which(tool) is None}

        # The image gets these libraries. Debian makes no security updates for the cross compiler's copies of them.
        loader = MACHINES[self.machine].loader
        preparation = ""
        if not loader.exists():
            missing[str(loader)] = f"libc6:{self.architecture} libgcc-s1:{self.architecture}"
            preparation = f"dpkg --add-architecture {self.architecture} && apt-get update && "
        if missing:
            remedy = f"{preparation}apt-get install {' '.join(missing.values())}"
            sys.exit(f"release: --target {self.triple} needs {', '.join(missing)}; on Debian, run as root: {remedy}")

    def require_own(self, file: Path) -> None:
        """Exits if a program or library was built for another known architecture."""
        with file.open("rb") as opened:
            found = int.from_bytes(opened.read(E_MACHINE.stop)[E_MACHINE], "little")
        for triple, machine in TRIPLES.items():
            if MACHINES[machine].elf == found and machine != self.machine:
                remedy = f"pass --target {triple}, or name another folder in --bin"
                sys.exit(f"release: {file} is built for {machine}, expected {self.machine}: {remedy}")
