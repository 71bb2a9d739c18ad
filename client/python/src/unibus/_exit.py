"""Closes the open buses when the program ends, and makes the program fail if that leaves work undone."""

from __future__ import annotations

import atexit
import ctypes
import os
import sys
import threading
import time
import weakref
from contextlib import suppress
from typing import TYPE_CHECKING

from ._engine import CLEANUP_TIMEOUT, CLOSE_TIMEOUT, Engine
from ._errors import Error, Unseen, log

if TYPE_CHECKING:
    from ._connection import Connection

EXIT_CODE = 1
# The least number of seconds that a bus gets, even if others have used up the timeout. An idle one needs up to 0.2 s.
CLOSE_TIMEOUT_MIN = 1.0

_connections: weakref.WeakSet[Connection] = weakref.WeakSet()
# The failed messages of the buses that were collected without `close`.
_orphaned_failures: list[Unseen] = []
# The child of `multiprocessing` in which `_end_child` is registered.
_hooked_child = 0


def register(connection: Connection) -> None:
    """Has a connection closed at the end of the program, and stopped if it is collected before."""
    global _hooked_child
    _connections.add(connection)
    weakref.finalize(connection, _stop_collected, connection.engine, connection.unseen).atexit = False

    # A forked child of `multiprocessing` skips the functions of `atexit` that it has inherited.
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing and multiprocessing.parent_process() and _hooked_child != os.getpid():
        from multiprocessing.util import Finalize

        _hooked_child = os.getpid()
        Finalize(None, _end_child, exitpriority=0)


def _stop_collected(engine: Engine, unseen: Unseen) -> None:
    if len(unseen) and not (engine.is_closed or engine.is_inherited()):
        _orphaned_failures.append(unseen)
    engine.stop()


def _close_all() -> bool:
    """Closes the buses of this process, logs their errors, and returns true if there was none."""
    is_interrupted = isinstance(getattr(sys, "last_value", None), KeyboardInterrupt)
    deadline = time.monotonic() + (CLEANUP_TIMEOUT if is_interrupted else CLOSE_TIMEOUT)
    errors: list[BaseException] = []
    for connection in list(_connections):
        if connection.has_ended or connection.engine.is_inherited():
            continue
        try:
            connection.close_at_exit(max(CLOSE_TIMEOUT_MIN, deadline - time.monotonic()))
        except (Exception, KeyboardInterrupt) as error:  # noqa: BLE001
            errors.append(error)
    while _orphaned_failures:
        try:
            _orphaned_failures.pop().check()
        except Error as error:
            errors.append(error)

    for failure in errors:
        log.error("the program has ended with unfinished work on its bus: %s", str(failure) or repr(failure))
    return not errors


@atexit.register
def _end_program() -> None:
    if _close_all():
        return
    # Python ignores an exception here, and `os._exit` would skip the other exit functions and the flushing of files.
    # The C library's exit functions run after all that.
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(EXIT_CODE), None)


def _end_child() -> None:
    """Closes the buses of a child of `multiprocessing`, once its other threads have ended too."""

    def close_when_last() -> None:
        own = threading.current_thread()
        while others := [t for t in threading.enumerate() if t is not own and not t.daemon and t.is_alive()]:
            others[0].join()
        if not _close_all():
            for stream in (sys.stdout, sys.stderr):
                with suppress(AttributeError, OSError, ValueError):
                    stream.flush()
            os._exit(EXIT_CODE)

    # Depending on its version, Python waits for the threads before or after this function.
    if threading.main_thread().is_alive():
        threading.Thread(target=close_when_last, name="unibus-exit", daemon=False).start()
    else:
        close_when_last()


os.register_at_fork(after_in_child=_orphaned_failures.clear)
