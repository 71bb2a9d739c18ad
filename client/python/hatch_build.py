"""Puts libunibus.so into the wheel, and tags the wheel with the platform that this library needs."""

import json
import os
import platform
import re
import subprocess
from pathlib import Path
from typing import Any

from elftools.common.exceptions import ELFError
from elftools.elf.elffile import ELFFile
from hatchling.builders.hooks.plugin.interface import BuildHookInterface

CHECKOUT = Path(__file__).resolve().parents[2]
# client/c/unibus.py finds the library by its place in a checkout, so the wheel keeps both files in these places.
BUNDLE = "unibus/_bundle"
ARCHITECTURES = {"EM_X86_64": "x86_64", "EM_AARCH64": "aarch64"}
# A manylinux wheel may need only the libraries that every distribution has.
SYSTEM_LIBRARY = re.compile(r"(libc|libm|libdl|librt|libpthread|libgcc_s|ld-linux-[\w-]+)\.so\.\d+")
# Rust supports no older glibc.
GLIBC_MIN = (2, 17)
# Packed relocations have a version without a number, which this glibc introduced.
GLIBC_OF_RELR = (2, 36)


class LibraryHook(BuildHookInterface[Any]):
    """Adds the files that are not below `src`."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            raise SystemExit("build unibus: an editable install cannot hold the library; install without -e")
        named = os.environ.get("UNIBUS_LIBRARY")
        library = Path(named) if named else build_library()
        if not library.is_absolute():
            raise SystemExit(f"build unibus: UNIBUS_LIBRARY is {named}; expected an absolute path")

        build_data["pure_python"] = False
        build_data["tag"] = f"py3-none-{platform_tag(library)}"
        build_data["force_include"][str(library)] = f"{BUNDLE}/target/release/libunibus.so"
        build_data["force_include"][str(CHECKOUT / "client/c/unibus.py")] = f"{BUNDLE}/client/c/unibus.py"
        build_data["extra_metadata"][str(CHECKOUT / "LICENSE")] = "LICENSE"


def build_library() -> Path:
    """Runs cargo, and returns the library that it reports."""
    command = ["cargo", "build", "--release", "--locked", "-p", "unibus-c", "--message-format=json-render-diagnostics"]
    remedy = "install Rust 1.95 or newer and a C compiler, or set UNIBUS_LIBRARY to the path of a built libunibus.so"
    try:
        built = subprocess.run(command, cwd=CHECKOUT, stdout=subprocess.PIPE, text=True, check=True)
    except FileNotFoundError:
        raise SystemExit(f"build unibus: cargo is not installed; {remedy}") from None
    except subprocess.CalledProcessError as error:
        raise SystemExit(f"build unibus: cargo ended with exit code {error.returncode}; {remedy}") from None

    reports = [json.loads(line) for line in built.stdout.splitlines() if line.startswith("{")]
    for file in (Path(name) for report in reports for name in report.get("filenames", [])):
        if file.name == "libunibus.so":
            return file
    raise SystemExit("build unibus: cargo has built no libunibus.so; the package supports only Linux")


def platform_tag(library: Path) -> str:
    """Returns the manylinux tag of the oldest glibc that can load the library."""
    remedy = "set UNIBUS_LIBRARY to a libunibus.so of this checkout, or unset it to build one"
    try:
        with library.open("rb") as file:
            elf: Any = ELFFile(file)
            machine = elf["e_machine"]
            symbols = {symbol.name for table in elf.iter_sections("SHT_DYNSYM") for symbol in table.iter_symbols()}
            needed = [tag.needed for table in elf.iter_sections("SHT_DYNAMIC") for tag in table.iter_tags("DT_NEEDED")]
            needs = [names for table in elf.iter_sections("SHT_GNU_verneed") for _, names in table.iter_versions()]
            versions = {version.name for names in needs for version in names}
    except (OSError, ELFError) as error:
        raise SystemExit(f"build unibus: read the library {library}: {error}; {remedy}") from None
    if "unibus_abi_version" not in symbols:
        raise SystemExit(f"build unibus: {library} is too old, as it has no function unibus_abi_version; {remedy}")

    architecture = ARCHITECTURES.get(machine, platform.machine())
    numbered = [re.match(r"GLIBC_(\d+)\.(\d+)", version) for version in versions]
    glibcs = [(int(match[1]), int(match[2])) for match in numbered if match]
    if "GLIBC_ABI_DT_RELR" in versions:
        glibcs.append(GLIBC_OF_RELR)
    if not glibcs or not all(map(SYSTEM_LIBRARY.fullmatch, needed)):
        return f"linux_{architecture}"
    major, minor = max(GLIBC_MIN, *glibcs)
    return f"manylinux_{major}_{minor}_{architecture}"
