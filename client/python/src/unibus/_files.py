"""The local ends of uploads and downloads."""

import errno
import io
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from ._errors import Error

PathOrFile = str | os.PathLike[str] | BinaryIO

# An upload holds one piece in memory. A larger one would not be faster, because the library cuts it into messages.
PIECE_BYTES = 1 << 20


@contextmanager
def reading(source: PathOrFile, name: str | None) -> Iterator[tuple[BinaryIO, str]]:
    """Yields the content and the name of an upload."""
    if isinstance(source, (str, os.PathLike)):
        with open(source, "rb") as file:
            yield file, Path(source).name if name is None else name
    elif not hasattr(source, "read"):
        raise TypeError(f"put_file: the source is of type {type(source).__name__}; expected a path or a binary file")
    elif name is None:
        raise Error("INVALID", "put_file: the source is an open file, and has no name", remedy="pass `name`")
    else:
        yield source, name


class Download:
    """The target of a download. A path gets its content only from `keep`, which follows the verification."""

    def __init__(self, target: PathOrFile) -> None:
        self._path: Path | None = None
        if not isinstance(target, (str, os.PathLike)):
            self.file = target
            return

        self._path = Path(target).resolve()
        if self._path.exists() and not self._path.is_file():
            raise Error("INVALID", f"get_file: {target} is not a regular file", remedy="pass the path of a file")
        descriptor, self._partial = tempfile.mkstemp(".part", ".unibus-", self._path.parent)
        self.file = os.fdopen(descriptor, "wb")

    def write(self, piece: bytes) -> None:
        """Writes a whole piece, although an unbuffered file may take only a part at a time."""
        while piece:
            written: int | None = self.file.write(piece)
            # An unbuffered file returns None if it would block, and other objects do if they count nothing.
            if written is None and not isinstance(self.file, io.RawIOBase):
                return
            if not written:
                raise BlockingIOError(errno.EAGAIN, "get_file: the target has taken no bytes; pass a blocking file")
            piece = piece[written:]

    def keep(self) -> None:
        if self._path is not None:
            self.file.flush()
            os.fsync(self.file)
            os.replace(self._partial, self._path)

    def close(self) -> None:
        if self._path is not None:
            Path(self._partial).unlink(missing_ok=True)
            self.file.close()
