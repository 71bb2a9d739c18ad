"""Builds wheels around small libraries, with a stand-in for cargo."""

import json
import platform
import subprocess
import sys
import zipfile

import pytest
from support import CHECKOUT, PACKAGE

VERSION = "unsigned unibus_abi_version(void) { return 2; }"
# Of the functions that this library needs, getrandom is the newest. It came with glibc 2.25.
NEEDS_GLIBC_2_25 = f"#include <sys/random.h>\n{VERSION} long f(void *p) {{ return getrandom(p, 1, 0); }}"


def compile_library(directory, source):
    library = directory / "libunibus.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-x", "c", "-", "-o", library], input=source, text=True, check=True)
    return library


def put_cargo(directory, script):
    (directory / "cargo").write_text(f"#!/bin/sh\n{script}\n")
    (directory / "cargo").chmod(0o755)


def build(directory, **environment):
    """Builds a wheel into the directory, which is also all of PATH."""
    command = [sys.executable, "-B", "-m", "hatchling", "build", "--target", "wheel", "--directory", directory]
    environment["PATH"] = str(directory)
    return subprocess.run(command, cwd=PACKAGE, env=environment, capture_output=True, text=True, check=False)


def test_a_source_build_runs_cargo_and_tags_the_wheel_with_the_glibc_of_the_library(tmp_path):
    library = compile_library(tmp_path, NEEDS_GLIBC_2_25)
    report = json.dumps({"reason": "compiler-artifact", "filenames": [str(library)]})
    put_cargo(tmp_path, f"echo \"$PWD $*\" >{tmp_path}/called; echo '{report}'")

    built = build(tmp_path)

    assert built.returncode == 0, built.stderr
    assert (tmp_path / "called").read_text().startswith(f"{CHECKOUT} build --release --locked -p unibus-c ")
    [wheel] = tmp_path.glob(f"unibus-*-py3-none-manylinux_2_25_{platform.machine()}.whl")
    with zipfile.ZipFile(wheel) as files:
        assert files.read("unibus/_bundle/target/release/libunibus.so") == library.read_bytes()
        assert files.read("unibus/_bundle/client/c/unibus.py") == (CHECKOUT / "client/c/unibus.py").read_bytes()
        assert "unibus/py.typed" in files.namelist()


@pytest.mark.parametrize(("script", "expected"), [(None, "cargo is not installed"), ("exit 101", "exit code 101")])
def test_a_missing_or_failing_cargo_is_explained(tmp_path, script, expected):
    if script:
        put_cargo(tmp_path, script)
    built = build(tmp_path)
    assert built.returncode != 0
    assert expected in built.stderr
    assert "UNIBUS_LIBRARY" in built.stderr


def test_an_old_library_or_another_file_is_refused(tmp_path):
    old = compile_library(tmp_path, "void unibus_open(void) {}")
    for library, expected in [(old, "too old"), (__file__, "read the library"), ("libunibus.so", "absolute path")]:
        assert expected in build(tmp_path, UNIBUS_LIBRARY=str(library)).stderr
    assert not list(tmp_path.glob("*.whl"))
