"""The container image: an archive in the OCI layout, with the programs and what they need, and no shell.

`docker load` and `podman load` take it as well, for which it has a `manifest.json`.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import re
import shutil
import subprocess
import tarfile
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from . import archive, notices

# The id of the user and group `unibus`. Kubernetes takes only a number as proof that a container is not root.
USER = 1000
# A new volume takes the owner and mode of the folder that it is mounted on.
OWN_FOLDERS = ("etc/unibus", "var/lib/unibus")
# Any user may make a private data directory here, so a named volume also works for a container with another user.
VOLUME = "volume"
ETC = {
    "passwd": f"root:x:0:0:root:/root:/sbin/nologin\nunibus:x:{USER}:{USER}:unibus:/etc/unibus:/sbin/nologin\n",
    "group": f"root:x:0:\nunibus:x:{USER}:\n",
    "nsswitch.conf": "passwd: files\ngroup: files\nhosts: files dns\n",
}
# The gate posts to hosts whose certificates these authorities have signed.
AUTHORITIES = Path("/etc/ssl/certs/ca-certificates.crt")
# The C library loads them when it looks up names.
RESOLVERS = ("libnss_files.so.2", "libnss_dns.so.2", "libresolv.so.2")
OCI = "application/vnd.oci.image"


def name_of(version: str) -> str:
    """The name under which engines know the image once it is loaded: no registry has it, and no tag a plus sign."""
    return f"localhost/unibus:{version.replace('+', '-')}"


def libraries(programs: list[Path], ldd: Sequence[str]) -> list[Path]:
    """The libraries that the programs load."""
    listed = "".join(subprocess.check_output([*ldd, program], text=True) for program in programs)
    found = {Path(path) for path in re.findall(r"(?:=> |^\s+)(/\S+) \(0x", listed, re.MULTILINE)}
    beside_c = next(path.parent for path in found if path.name.startswith("libc.so"))
    return sorted(found | {beside_c / name for name in RESOLVERS if (beside_c / name).exists()})


def root_folder(root: Path, programs: list[Path], licences: dict[str, str], ldd: Sequence[str]) -> None:
    """Fills the root folder of a container. `licences` has the programs' licence files by name."""
    system = libraries(programs, ldd)
    copied = {program: f"usr/bin/{program.name}" for program in programs}
    copied |= {library: str(library).lstrip("/") for library in system}
    if AUTHORITIES.exists():
        copied[AUTHORITIES] = str(AUTHORITIES).lstrip("/")
        # The file is generated, and no package owns it; the program that generates it has its notices.
        system.append(Path("/usr/sbin/update-ca-certificates"))
    for source, name in copied.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(source, root / name)
        (root / name).chmod(0o644 if source == AUTHORITIES else 0o755)
    texts = {f"etc/{name}": text for name, text in ETC.items()}
    texts |= {f"usr/share/doc/unibus/{name}": text for name, text in licences.items()}
    for name, text in (texts | notices.of_system(system)).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
        (root / name).chmod(0o644)
    for name in (*OWN_FOLDERS, VOLUME):
        (root / name).mkdir(parents=True)
    for folder in [root, *root.rglob("*/")]:
        if folder.is_dir():
            folder.chmod(0o755)
    (root / "var/lib/unibus").chmod(0o700)
    (root / VOLUME).chmod(0o1777)


def write(
    programs: list[Path],
    licences: dict[str, str],
    out: Path,
    architecture: str,
    epoch: int,
    labels: dict[str, str],
    ldd: Sequence[str] = ("ldd",),
) -> None:
    """Writes the image. `ldd` is the command that lists the libraries of a program of that architecture."""
    with tempfile.TemporaryDirectory() as scratch:
        root, packed = Path(scratch) / "root", Path(scratch) / "layer.tar.gz"
        root.mkdir()
        root_folder(root, programs, licences, ldd)
        archive.write(root, packed, epoch, dict.fromkeys(OWN_FOLDERS, USER))
        layer = packed.read_bytes()
    blobs: dict[str, bytes] = {}

    def blob(kind: str, content: bytes) -> dict[str, Any]:
        digest = hashlib.sha256(content).hexdigest()
        blobs[f"blobs/sha256/{digest}"] = content
        return {"mediaType": f"{OCI}.{kind}", "digest": f"sha256:{digest}", "size": len(content)}

    made = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(epoch))
    of_layer = blob("layer.v1.tar+gzip", layer)
    unpacked = hashlib.sha256(gzip.decompress(layer)).hexdigest()
    of_config = blob(
        "config.v1+json",
        encoded(
            {
                "created": made,
                "architecture": architecture,
                "os": "linux",
                "config": {
                    "User": f"{USER}:{USER}",
                    "Env": ["PATH=/usr/bin"],
                    "Entrypoint": ["unibus-node"],
                    "Cmd": ["run", "--config", "/etc/unibus/node.toml"],
                    "ExposedPorts": {"7400/tcp": {}, "7401/udp": {}},
                    "Labels": {f"org.opencontainers.image.{name}": value for name, value in labels.items()},
                },
                "rootfs": {"type": "layers", "diff_ids": [f"sha256:{unpacked}"]},
                "history": [{"created": made, "created_by": "deploy/release"}],
            }
        ),
    )
    manifest = {
        "schemaVersion": 2,
        "mediaType": f"{OCI}.manifest.v1+json",
        "config": of_config,
        "layers": [of_layer],
    }
    name = name_of(labels["version"])
    names = {"org.opencontainers.image.ref.name": name.partition(":")[2], "io.containerd.image.name": name}
    index = {
        "schemaVersion": 2,
        "mediaType": f"{OCI}.index.v1+json",
        "manifests": [blob("manifest.v1+json", encoded(manifest)) | {"annotations": names}],
    }
    config_path, layer_path = (f"blobs/{of['digest'].replace(':', '/')}" for of in (of_config, of_layer))
    engine = [{"Config": config_path, "RepoTags": [name], "Layers": [layer_path]}]
    files = {
        "oci-layout": encoded({"imageLayoutVersion": "1.0.0"}),
        "index.json": encoded(index),
        "manifest.json": encoded(engine),
        **dict(sorted(blobs.items())),
    }
    with tarfile.open(out, "w", format=tarfile.GNU_FORMAT) as entries:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mtime = len(content), epoch
            entries.addfile(entry, io.BytesIO(content))


def encoded(document: Any) -> bytes:
    """JSON with its keys in order."""
    return json.dumps(document, sort_keys=True, separators=(",", ":")).encode()
