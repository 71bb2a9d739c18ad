"""Loads libunibus.so, whose functions client/c/unibus.h declares."""

import ctypes
import functools
import os
from ctypes import c_char_p, c_int32, c_int64, c_size_t, c_uint32, c_uint64, c_void_p
from pathlib import Path

from ._errors import Error

ABI_VERSION = 2
BUNDLED = Path(__file__).parent / "_bundle/target/release/libunibus.so"


class Library:
    """The functions of a library that has the version of this package."""

    def __init__(self, path: str, remedy: str) -> None:
        try:
            library = ctypes.CDLL(path)
        except OSError as error:
            raise Error("INVALID", f"load the library {path}: {error}", remedy=remedy) from None

        version = library.unibus_abi_version() if hasattr(library, "unibus_abi_version") else None
        if version != ABI_VERSION:
            found = "an older library without an ABI version" if version is None else f"ABI version {version}"
            message = f"load the library {path}: found {found}, expected ABI version {ABI_VERSION}"
            raise Error("VERSION_SKEW", message, remedy=remedy)

        # A function of PYFUNCTYPE keeps the interpreter's lock. These never wait, and giving the lock to another
        # thread for each message would cost more than the call.
        submit = ctypes.PYFUNCTYPE(c_int32, c_uint64, c_uint64, c_char_p, c_size_t, c_char_p, c_size_t)
        self.submit = submit(("unibus_submit", library))
        take_task = ctypes.PYFUNCTYPE(c_int64, c_uint64, c_uint64, c_void_p, c_size_t)
        self.take_task = take_task(("unibus_take_task", library))
        self.cancel = ctypes.PYFUNCTYPE(None, c_uint64, c_uint64)(("unibus_cancel", library))
        self.wake_fd = ctypes.PYFUNCTYPE(c_int32, c_uint64)(("unibus_wake_fd", library))
        self.start = ctypes.CFUNCTYPE(c_uint64)(("unibus_start", library))
        self.poll = ctypes.CFUNCTYPE(c_int64, c_uint64, c_void_p, c_size_t, c_uint32)(("unibus_poll", library))
        self.stop = ctypes.CFUNCTYPE(None, c_uint64)(("unibus_stop", library))


@functools.cache
def load() -> Library:
    """Returns the library that UNIBUS_LIBRARY names, or else the one in the package."""
    if named := os.environ.get("UNIBUS_LIBRARY"):
        return Library(named, "unset UNIBUS_LIBRARY to use the library in the package")
    return Library(str(BUNDLED), "install the package again from a checkout, without setting UNIBUS_LIBRARY")
