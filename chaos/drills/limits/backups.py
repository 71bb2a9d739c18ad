"""The limits of backups."""

import os
import tarfile
from importlib import import_module
from pathlib import Path
from queue import SimpleQueue
from typing import BinaryIO

from page import MIB, RECOMMENDED_MEMORY, value
from rpc import UNKNOWN_FIELD, shares, varint
from stage import Setup, Stage
from trials import Add, fills, refuses

# This package is only in the drill's own environment, where the type checker does not look.
blake3 = import_module("blake3").blake3

# A record begins with a magic number, a version and the length of its content, and ends with a hash.
MAGIC_AND_VERSION_BYTES = 12
LENGTH_BYTES = 4
PREFIX_BYTES = MAGIC_AND_VERSION_BYTES + LENGTH_BYTES
HASH_BYTES = 32
# A program holds the whole record in memory, and the largest record alone would fill the smallest host.
LARGE_RECORD = Setup(program_memory=RECOMMENDED_MEMORY)


def backup_folder(stage: Stage) -> Path:
    """Returns a folder with one backup of the cluster."""
    folder = stage.folder / "backups"
    if not folder.exists():
        stage.admin.publish(stage.room, [{"body": b"saved"}])
        stage.ctl("backup", "create", folder)
    return folder


def write_padded_record(out: BinaryIO, folder: Path, size: int) -> None:
    """Appends the folder's record, padded to `size` bytes with an unknown field. The padding is a hole, which takes no
    disk space. Up to one byte beyond the limit, the record is intact. A larger one continues after its hash, because the
    format cannot state a hundred times the limit as a length."""
    original = next(folder.glob("*Z.backup")).read_bytes()
    end = out.tell() + size
    length = min(size, value("RECORD_BYTES_MAX") + 1) - PREFIX_BYTES - HASH_BYTES
    content = original[PREFIX_BYTES:-HASH_BYTES] + varint(UNKNOWN_FIELD << 3 | 2)
    space = length - len(content)
    zeros = space - len(varint(space))
    head = original[:MAGIC_AND_VERSION_BYTES] + length.to_bytes(LENGTH_BYTES, "little") + content + varint(zeros)

    hasher = blake3(head)
    for share in shares(zeros, MIB):
        hasher.update(bytes(share))

    out.write(head)
    out.seek(zeros, os.SEEK_CUR)
    out.write(hasher.digest())
    out.truncate(end)
    out.seek(end)


@refuses("RECORD_BYTES_MAX", "256 MiB", LARGE_RECORD)
def record_in_a_folder(stage: Stage, size: int) -> None:
    folder = backup_folder(stage)
    with (folder / "padded.backup").open("wb") as out:
        write_padded_record(out, folder, size)
    stage.run("unibusctl", "backup", "verify", folder, "padded")


@refuses("RECORD_BYTES_MAX", "256 MiB", LARGE_RECORD)
def record_in_an_archive(stage: Stage, size: int) -> None:
    folder = backup_folder(stage)
    archive = stage.folder / "backup.tar"
    with archive.open("wb") as out:

        def begin_member(name: str, length: int) -> None:
            header = tarfile.TarInfo(name)
            header.size = length
            out.seek(-out.tell() % tarfile.BLOCKSIZE, os.SEEK_CUR)
            out.write(header.tobuf(tarfile.GNU_FORMAT))

        for file in (folder / "files").iterdir():
            begin_member(f"files/{file.name}", file.stat().st_size)
            out.write(file.read_bytes())
        begin_member("padded.backup", size)
        write_padded_record(out, folder, size)
        # Two empty blocks end an archive.
        out.write(bytes(-size % tarfile.BLOCKSIZE + 2 * tarfile.BLOCKSIZE))
    stage.run("unibusctl", "backup", "verify", archive)


@fills("CONCURRENT_BACKUPS_MAX", "already sending 2 backups")
def concurrent_backups(stage: Stage) -> Add:
    """Begins backups, and asks for none of their files. The node waits a minute for that, which outlasts the trial."""
    kept = []

    def add(numbers: range) -> None:
        for _ in numbers:
            requests: SimpleQueue[bytes | None] = SimpleQueue()
            # An empty request begins the backup, and `None` ends the stream.
            requests.put(b"")
            stage.callback(requests.put, None)
            kept.append(stage.admin.open_stream("CreateBackup", iter(requests.get, None)))

    return add
