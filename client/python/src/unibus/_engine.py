"""Passes calls to the library and results to their receivers. docs/internals/bindings.md specifies both."""

import ctypes
import itertools
import json
import os
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Protocol

from . import _errors, _library
from ._errors import Error

DONE = 0
FAILED = 1
ITEM = 2
# The library has no frame of this kind. It is made up for the calls that still run when the bus is closed.
CLOSED = 3

# The unanswered publishes of one room may weigh this much: four times the 1,024 messages that it takes at once.
# Each room has its own window, so that a full room does not hold up the others.
WINDOW = 32 << 20
# A message weighs its body and this much, so that empty ones are limited too.
MESSAGE_WEIGHT = 8 << 10
# The default number of seconds that `close`, a cancelled worker and the end of the program wait for running work.
CLOSE_TIMEOUT = 10
# After an exception or Ctrl-C, publishes and cancelled handlers get this many seconds, which does not feel like a hang.
CLEANUP_TIMEOUT = 2.0

# The id of the call `events`, which lasts as long as its engine.
EVENTS_CALL = 1

HEAD = struct.Struct("<QIII")
# Large enough for some hundred results, and small enough that handling them does not hold up an event loop.
BUFFER_BYTES = 256 << 10
# A quarter of the library's window, so that a stream does not pause while the program keeps up.
CREDIT_BYTES = 256 << 10
# Each thread of a handler has a buffer of this size, which holds an ordinary job. A larger job gets one of its own.
TASK_BUFFER_BYTES = 16 << 10
# The item with which a worker or service says that a task can be taken.
TASKS_ITEM = b'{"tasks":true}'

Fields = dict[str, Any]
Frame = tuple[int, bytes, bytes]
"""The kind, the JSON and the body of a result."""
Item = tuple[Fields, bytes]
Buffer = Any
"""An array of `c_char`. Its slices are `bytes`, which the type stubs of ctypes do not say."""

_decode = json.JSONDecoder().raw_decode
# The receivers of an engine's calls keep their connection alive, and this set keeps the engine alive.
_running: set["Engine"] = set()


def fields_of(kind: int, text: bytes) -> Fields:
    """Returns the fields of a result, or raises its error."""
    if kind == CLOSED:
        raise _errors.unanswered()
    fields: Fields = _decode(text.decode())[0]
    if kind == FAILED:
        raise Error(**fields)
    return fields


def task_buffer() -> Buffer:
    """Returns a buffer for `take_task`, which only one thread may use."""
    return ctypes.create_string_buffer(TASK_BUFFER_BYTES)


class Receiver(Protocol):
    """Takes the results of one call."""

    def receive(self, kind: int, text: bytes, body: bytes) -> None: ...


class Engine:
    """One connection of the library. Only one thread calls `dispatch` and `end_calls`; any may call the rest."""

    def __init__(self) -> None:
        self._library = _library.load()
        self._process = os.getpid()
        self._ids = itertools.count(EVENTS_CALL + 1)
        self._calls: dict[int, Receiver] = {}
        self._buffer = ctypes.create_string_buffer(BUFFER_BYTES)
        self._on_event: Callable[[Fields], None] | None = None
        self._signal: socket.socket | None = None
        self.is_closed = False
        self._handle: int = self._library.start()
        if not self._handle:
            remedy = "close the buses that you no longer use, or raise the limits of the process"
            raise Error("OVERLOADED", "connect: no more threads or descriptors are available", "safe", remedy=remedy)
        _running.add(self)

    def is_inherited(self) -> bool:
        return os.getpid() != self._process

    def check_process(self) -> None:
        """Raises in a forked child, which has none of the library's threads."""
        if os.getpid() != self._process:
            message = f"the bus belongs to process {self._process}, and cannot be used in its child {os.getpid()}"
            raise Error("INVALID", message, remedy="connect again after the fork")

    def check(self) -> None:
        """Raises unless a call may begin."""
        self.check_process()
        if self.is_closed:
            raise _errors.closed()

    def descriptor(self) -> int:
        """Returns a descriptor that is readable while results wait."""
        return int(self._library.wake_fd(self._handle))

    def begin(self, receiver: Receiver, request: bytes, body: bytes = b"") -> int:
        """Begins a call, and returns its id."""
        call = next(self._ids)
        self._calls[call] = receiver
        if self._library.submit(self._handle, call, request, len(request), body, len(body)):
            self._calls.pop(call, None)
            raise _errors.closed()
        return call

    def listen(self, on_event: Callable[[Fields], None]) -> None:
        """Has `dispatch` pass on the events of the connection, and the warnings of the library."""
        self._on_event = on_event
        self.send(EVENTS_CALL, b'{"op":"events"}')

    def send(self, call: int, request: bytes, body: bytes = b"") -> None:
        """Gives input to a call. It is ignored if the call has ended."""
        self._library.submit(self._handle, call, request, len(request), body, len(body))

    def take_task(self, call: int, buffer: Buffer) -> tuple[Item, int] | None:
        """Begins the next task of a worker or service. Returns it, and the number of further ones to ask for."""
        while (size := self._library.take_task(self._handle, call, buffer, len(buffer))) > len(buffer):
            buffer = ctypes.create_string_buffer(size)
        if size <= 0:
            return None
        _, further, text_bytes, _ = HEAD.unpack_from(buffer)
        middle = HEAD.size + text_bytes
        return (_decode(buffer[HEAD.size : middle].decode())[0], buffer[middle:size]), further

    def cancel(self, call: int) -> None:
        """Ends a call, and drops its further results."""
        if self._calls.pop(call, None) is not None:
            self._library.cancel(self._handle, call)

    def dispatch(self, wait_ms: int = 0) -> bool:
        """Passes one batch of results to their receivers. Returns false once the engine is stopped."""
        size = self._library.poll(self._handle, self._buffer, len(self._buffer), wait_ms)
        if size < 0:
            return False
        if size > len(self._buffer):
            self._buffer = ctypes.create_string_buffer(size + BUFFER_BYTES)
            return True

        frames = ctypes.string_at(self._buffer, size)
        calls = self._calls
        end = 0
        while end < size:
            call, kind, text_bytes, body_bytes = HEAD.unpack_from(frames, end)
            start = end + HEAD.size
            middle = start + text_bytes
            end = middle + body_bytes
            receiver = calls.get(call) if kind == ITEM else calls.pop(call, None)
            if receiver is not None:
                receiver.receive(kind, frames[start:middle], frames[middle:end])
            elif call == EVENTS_CALL and kind == ITEM and self._on_event is not None:
                self._on_event(fields_of(kind, frames[start:middle]))
        return True

    def dispatch_cooperatively(self) -> None:
        """Dispatches until the engine is stopped. It waits in `socket`, where gevent can switch to other greenlets."""
        if (descriptor := self.descriptor()) < 0:
            return
        with socket.socket(fileno=os.dup(descriptor)) as self._signal:
            self._signal.settimeout(None)
            # A wait that `stop` ends may raise.
            with suppress(OSError):
                while self.dispatch():
                    self._signal.recv(1, socket.MSG_PEEK)

    def stop(self) -> None:
        """Ends the library's threads and connections, except in a forked child."""
        self.is_closed = True
        _running.discard(self)
        if not self.is_inherited():
            self._library.stop(self._handle)
            if self._signal is not None:
                # This wakes the reader even while a forked child keeps the other end open.
                with suppress(OSError):
                    self._signal.shutdown(socket.SHUT_RD)

    def end_calls(self) -> None:
        """Tells the receivers of a stopped engine that no result will come."""
        for call in self._calls.copy():
            if (receiver := self._calls.pop(call, None)) is not None:
                receiver.receive(CLOSED, b"", b"")

    def replace_receivers(self, replacement: Callable[[Receiver], Receiver | None]) -> None:
        """Gives the running calls other receivers. The results of those that get None are dropped, as are events."""
        self._on_event = None
        replaced = {call: replacement(receiver) for call, receiver in self._calls.copy().items()}
        self._calls = {call: receiver for call, receiver in replaced.items() if receiver is not None}


class Stream:
    """A call with items. It hands its frames to `put`, and its reader passes each of them to `take`."""

    def __init__(
        self, engine: Engine, request: bytes, body: bytes, put: Callable[[Frame], None], has_credit: bool
    ) -> None:
        self.result: Fields = {}
        """The last result, once `take` has returned None."""
        self.result_body = b""
        self.has_succeeded = False
        """True once `take` has seen the call end without an error or a cancellation."""
        self._engine = engine
        self._put = put
        self._has_credit = has_credit
        self._consumed = 0
        self._is_cancelled = False
        self.may_have_effect = False
        """True if closing the bus leaves the outcome of the call unknown."""
        self.on_tasks: Callable[[], None] | None = None
        """If set, it is called in place of `put` for the item that announces tasks."""
        self._call = engine.begin(self, request, body)

    def receive(self, kind: int, text: bytes, body: bytes) -> None:
        if self.on_tasks is not None and text == TASKS_ITEM:
            self.on_tasks()
        else:
            self._put((kind, text, body))

    def take_task(self, buffer: Buffer) -> tuple[Item, int] | None:
        return self._engine.take_task(self._call, buffer)

    def take(self, frame: Frame) -> Item | None:
        """Returns the item of a frame or None at the end, or raises the call's error."""
        kind, text, body = frame
        if kind != ITEM or self._is_cancelled:
            # The end stays in the queue, so that every later read sees it instead of waiting.
            self._put(frame)
            if self._is_cancelled:
                return None
            if kind == CLOSED and not self.may_have_effect:
                raise _errors.closed()
            self.result = fields_of(kind, text)
            self.result_body = body
            self.has_succeeded = True
            return None

        fields = fields_of(kind, text)
        if self._has_credit and "ready" not in fields:
            self._consumed += len(text) + len(body)
            if self._consumed >= CREDIT_BYTES:
                self.send(b'{"op":"credit","bytes":%d}' % self._consumed)
                self._consumed = 0
        return fields, body

    def send(self, request: bytes, body: bytes = b"") -> None:
        self._engine.send(self._call, request, body)

    def write(self, piece: bytes) -> None:
        """Sends the next piece of a file. An empty piece completes the file, which may be stored from then on."""
        self.may_have_effect = not piece
        self.send(b'{"op":"write"}' if piece else b'{"op":"finish"}', piece)

    def drain(self) -> None:
        """Lets a worker or service end once its running handlers have, or makes a fetch release its jobs."""
        if not self._engine.is_inherited():
            self.send(b'{"op":"drain"}')

    def forget(self) -> None:
        """Ends a call that has no reader any more. A finalizer may call it on any thread."""
        self._engine.cancel(self._call)

    def cancel(self) -> None:
        """Ends the call, and wakes its readers."""
        if not self._is_cancelled and not self._engine.is_inherited():
            self._is_cancelled = True
            self.forget()
            self._put((DONE, b"{}", b""))
