"""The SBOM: the crates that are built into the programs, in CycloneDX's format."""

from __future__ import annotations

import json
import re
import time
import uuid
from typing import Any

PROGRAMS = ("unibus-broker", "unibusctl")


def built_in(metadata: dict[str, Any], roots: tuple[str, ...] = PROGRAMS) -> dict[str, list[str]]:
    """The packages that the programs are made of, each with those that it uses."""
    nodes = {node["id"]: node for node in metadata["resolve"]["nodes"]}
    waiting = [package["id"] for package in metadata["packages"] if package["name"] in roots]
    found: dict[str, list[str]] = {}
    while waiting:
        package = waiting.pop()
        if package not in found:
            # Neither tests nor what runs while the programs are built.
            uses = [
                dep["pkg"] for dep in nodes[package]["deps"] if any(kind["kind"] is None for kind in dep["dep_kinds"])
            ]
            found[package] = sorted(uses)
            waiting.extend(uses)
    return found


def cyclonedx(metadata: dict[str, Any], lock: str, version: str, epoch: int) -> str:
    """Returns the document."""
    entry = re.compile(r'name = "(.+)"\nversion = "(.+)"\nsource = ".+"\nchecksum = "(.+)"')
    checksums = {(name, of): checksum for name, of, checksum in entry.findall(lock)}
    packages = {package["id"]: package for package in metadata["packages"]}
    found = built_in(metadata)

    def reference(package: str) -> str:
        return f"pkg:cargo/{packages[package]['name']}@{packages[package]['version']}"

    components = []
    for package in sorted(found, key=reference):
        about = packages[package]
        component: dict[str, Any] = {
            "type": "library",
            "bom-ref": reference(package),
            "name": about["name"],
            "version": about["version"],
            "purl": reference(package),
        }
        if about["license"]:
            # Older crates part licences with a slash.
            component["licenses"] = [{"expression": re.sub(r"\s*/\s*", " OR ", about["license"])}]
        if checksum := checksums.get((about["name"], about["version"])):
            component["hashes"] = [{"alg": "SHA-256", "content": checksum}]
        components.append(component)
    dependencies = [
        {"ref": reference(package), "dependsOn": sorted({reference(use) for use in found[package]})}
        for package in sorted(found, key=reference)
    ]
    product = {"type": "application", "bom-ref": "unibus", "name": "unibus", "version": version}
    programs = sorted(reference(package) for package in found if packages[package]["name"] in PROGRAMS)
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "serialNumber": f"urn:uuid:{uuid.uuid5(uuid.NAMESPACE_URL, f'unibus {version} {lock}')}",
        "version": 1,
        "metadata": {"timestamp": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(epoch)), "component": product},
        "components": components,
        "dependencies": [{"ref": "unibus", "dependsOn": programs}, *dependencies],
    }
    return json.dumps(document, indent=1) + "\n"
