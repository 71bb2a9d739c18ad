"""The licences of the third-party software in a release."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

from . import sbom

LICENCE_FILE = re.compile(r"licen[cs]e|copying|copyright|notice|unlicense", re.IGNORECASE)
MIT_TERMS = re.compile(r"Permission is hereby granted, free of charge.*?DEALINGS\s+IN\s+THE\s+SOFTWARE\.", re.DOTALL)
COMMON_LICENCES = Path("/usr/share/common-licenses")
RULE = "=" * 79
INTRODUCTION = """Third-party notices

{} the Rust standard library, which is licensed
under Apache-2.0 or MIT, and the crates below. Each section names crates, and
then gives a licence text that they come with.
"""
APACHE_CHOSEN = "These crates come without a licence file. They are used under the Apache License 2.0:\n\n"


def texts_of(package: dict[str, Any]) -> set[str]:
    """The licence files of a crate, including those of code that it has taken from others."""
    files = (path for path in Path(package["manifest_path"]).parent.rglob("*") if LICENCE_FILE.match(path.name))
    return {path.read_text(errors="replace").strip() for path in files if path.is_file() and path.suffix != ".rs"}


def mit_notice(crate: dict[str, Any], known: set[str]) -> str:
    """The notice of a crate under the MIT licence that packs no licence file. `known` are other crates' texts."""
    terms = [found[0] for text in known if (found := MIT_TERMS.search(text))]
    holders = ", ".join(author.partition(" <")[0] for author in crate["authors"]) or "its authors"
    return f"Copyright {holders}; see {crate['repository']}\n\n{max(sorted(terms), key=terms.count)}"


def of_crates(metadata: dict[str, Any], apache: str) -> str:
    """The notices of all crates in the programs. `apache` is the text of the Apache License 2.0."""
    return of_built(metadata, apache, sbom.PROGRAMS, "unibus-node and unibusctl contain")


def of_library(metadata: dict[str, Any], apache: str) -> str:
    """The same for the library in the SDKs for Python and TypeScript."""
    return of_built(metadata, apache, ("unibus-c",), "libunibus contains")


def of_built(metadata: dict[str, Any], apache: str, roots: tuple[str, ...], opening: str) -> str:
    """The notices of the crates that are built into the packages `roots`."""
    built_in = sbom.built_in(metadata, roots)
    crates = [package for package in metadata["packages"] if package["id"] in built_in and package["source"]]
    texts = {crate["id"]: texts_of(crate) for crate in crates}

    users: dict[str, list[str]] = {}
    for crate in sorted(crates, key=lambda crate: (crate["name"], crate["version"])):
        # Some projects pack their licence only with their main crate.
        project = (crate["repository"], crate["license"])
        siblings = [other for other in crates if project[0] and (other["repository"], other["license"]) == project]
        found = texts[crate["id"]] or {text for other in siblings for text in texts[other["id"]]}
        if not found and crate["license"] == "MIT":
            found = {mit_notice(crate, set().union(*texts.values()))}
        if not found and "Apache-2.0" not in (crate["license"] or ""):
            sys.exit(f"release: the crate {crate['name']} has no licence text for its licence {crate['license']}")
        for text in sorted(found) or [APACHE_CHOSEN + apache.strip()]:
            users.setdefault(text, []).append(f"{crate['name']} {crate['version']} ({crate['license']})")

    sections = ("\n".join([RULE, *names, RULE, "", text, ""]) for text, names in users.items())
    return "\n".join([INTRODUCTION.format(opening), *sections])


def package_of(path: Path) -> str | None:
    """The Debian package that has installed a file, whether or not /usr is merged."""
    real = path.resolve()
    for name in (path, real, str(real).removeprefix("/usr")):
        found = subprocess.run(["dpkg-query", "--search", name], check=False, capture_output=True, text=True)
        owners = [line for line in found.stdout.splitlines() if not line.startswith("diversion ")]
        if owners:
            return owners[0].partition(": ")[0]
    return None


def of_system(files: list[Path]) -> dict[str, str]:
    """The notices for files of this system that an image gets, by their paths in the image."""
    owners = {path: package_of(path) for path in files}
    for path in (path for path, owner in owners.items() if owner is None):
        print(f"warning: no package owns {path}, so the image has no licence notice for it", file=sys.stderr)

    notices = {}
    sources = []
    for package in sorted({owner for owner in owners.values() if owner}):
        fields = "${source:Package} ${source:Version}"
        shown = ["dpkg-query", "--show", f"--showformat={fields}", package]
        sources.append(subprocess.run(shown, check=True, stdout=subprocess.PIPE, text=True).stdout)
        name = f"usr/share/doc/{package.partition(':')[0]}/copyright"
        if not Path("/", name).exists():
            print(f"warning: /{name} is missing, so the image lacks it too", file=sys.stderr)
            continue
        notices[name] = Path("/", name).read_text()
        for licence in re.findall(r"common-licenses/([\w.+-]*\w)", notices[name]):
            if (COMMON_LICENCES / licence).exists():
                notices[f"usr/share/common-licenses/{licence}"] = (COMMON_LICENCES / licence).read_text()
    heading = "This image contains unchanged files of these source packages of its distribution:\n\n"
    notices["usr/share/doc/SOURCES"] = heading + "".join(f"{source}\n" for source in sorted(set(sources)))
    return notices
