"""Archives whose bytes depend on names and content alone."""

from __future__ import annotations

import gzip
import tarfile
from pathlib import Path


def write(tree: Path, out: Path, epoch: int, owners: dict[str, int] | None = None) -> None:
    """Writes all below a folder to a compressed archive, of one age. Paths that `owners` does not name are root's."""

    def plain(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uid = entry.gid = (owners or {}).get(entry.name, 0)
        entry.uname = entry.gname = "" if entry.uid else "root"
        entry.mtime = epoch
        return entry

    with (
        out.open("wb") as file,
        gzip.GzipFile(filename="", fileobj=file, mode="wb", compresslevel=6, mtime=epoch) as packed,
        tarfile.open(fileobj=packed, mode="w", format=tarfile.GNU_FORMAT) as entries,
    ):
        for path in sorted(tree.rglob("*")):
            entries.add(path, path.relative_to(tree).as_posix(), recursive=False, filter=plain)
