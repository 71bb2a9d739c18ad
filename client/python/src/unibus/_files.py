"""The local ends of uploads and downloads."""

import errno
import io
import os
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, final

from ._errors import Error

PathOrFile = str | os.PathLike[str] | BinaryIO

# An upload holds one piece in memory. A larger one would not be faster, because the library cuts it into messages.
PIECE_BYTES = 1 << 20


def _unrepeatable(error: Error, problem: str, remedy: str) -> Error:
    return Error(error.code, f"{error.message}; {problem}", "never", error.happened, remedy, error.refusal)


class Source:
    """The content of an upload."""

    def __init__(self, file: BinaryIO, size: int | None = None) -> None:
        self.size = size
        self._file = file
        self._is_touched = False
        self._is_over = False
        # A read that an event loop has left to a thread goes on after a cancellation, and must not follow the rewind.
        self._reading = threading.Lock()
        self._start: int | None = None
        with suppress(AttributeError, OSError):
            self._start = file.tell() if file.seekable() else None

    def read(self) -> bytes:
        with self._reading:
            self._is_touched = True
            return b"" if self._is_over else self._file.read(PIECE_BYTES)

    def rewind(self) -> bool:
        """Ends the reading, and returns true if the file is where it was at the beginning."""
        self._is_over = True
        if self._start is not None:
            with self._reading, suppress(OSError, ValueError):
                self._file.seek(self._start)
                return True
        return not self._is_touched


@contextmanager
def reading(source: PathOrFile, name: str | None) -> Iterator[tuple[Source, str]]:
    """Yields the content and the name of an upload. After a failure, it rewinds an open file or forbids a retry."""
    if isinstance(source, (str, os.PathLike)):
        with open(source, "rb") as file:
            # Pipes and devices have no size.
            size = os.fstat(file.fileno()).st_size or None
            yield Source(file, size), Path(source).name if name is None else name
    elif not hasattr(source, "read"):
        raise TypeError(f"put_file: the source is of type {type(source).__name__}; expected a path or a binary file")
    elif name is None:
        raise Error("INVALID", "put_file: the source is an open file, and has no name", remedy="pass `name`")
    else:
        content = Source(source)
        try:
            yield content, name
        except BaseException as error:
            if content.rewind() or not isinstance(error, Error):
                raise
            problem = "the source is consumed, so repeating the call with it would store a truncated file"
            raise _unrepeatable(error, problem, "open the source again, and pass the new one") from error


@final
class Download:
    """The target of a download. A path gets its content only from `keep`, which follows the verification."""

    def __init__(self, target: PathOrFile) -> None:
        self._path: Path | None = None
        self._is_touched = False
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
            self._is_touched = True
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

    def __enter__(self) -> "Download":
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self._path is not None:
            Path(self._partial).unlink(missing_ok=True)
            self.file.close()
        elif self._is_touched and isinstance(error, Error):
            remedy = "discard them, and pass an empty target"
            raise _unrepeatable(error, "the target holds unverified bytes", remedy) from error
