"""Checks the arguments of calls, and encodes them for the library."""

import json
import math
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Literal

from ._engine import Fields
from ._errors import Error
from ._values import EPOCH, Body, Headers, Retention

Start = Literal["earliest", "latest"] | int | datetime

_to_json = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


def encode(op: str, **fields: object) -> bytes:
    return _to_json({"op": op, **fields}).encode()


def extend(request: bytes, fields: Fields) -> bytes:
    """Adds fields to an encoded request."""
    return b"%s,%s" % (request[:-1], _to_json(fields)[1:].encode()) if fields else request


def with_id(request: bytes, id: str) -> bytes:
    """Like `extend` for the field `id`, at a tenth of its cost."""
    return b'%s,"id":%s}' % (request[:-1], _to_json(id).encode())


def to_bytes(body: Body) -> bytes:
    if isinstance(body, bytes):
        return body
    if isinstance(body, str):
        return body.encode()
    if isinstance(body, (bytearray, memoryview)):
        return bytes(body)
    raise TypeError(f"the body is of type {type(body).__name__}; expected bytes, or a str to send as UTF-8")


def milliseconds(name: str, seconds: float | None) -> int | None:
    if seconds is None:
        return None
    if not isinstance(seconds, (int, float)):
        raise TypeError(f"{name} is of type {type(seconds).__name__}; expected a number of seconds")
    if not 0 < seconds < math.inf:
        raise Error("INVALID", f"{name} is {seconds}; expected a finite number of seconds above 0")
    return max(1, round(seconds * 1000))


def milliseconds_or_zero(name: str, seconds: float | None) -> int | None:
    return 0 if seconds == 0 else milliseconds(name, seconds)


def count(name: str, number: int | None, minimum: int = 1) -> int | None:
    if number is not None and number < minimum:
        raise Error("INVALID", f"{name} is {number}; expected at least {minimum}")
    return number


def pairs(headers: Headers | None) -> list[tuple[str, str]]:
    if headers is None:
        return []
    if not isinstance(headers, Mapping) or not all(isinstance(text, str) for pair in headers.items() for text in pair):
        raise TypeError("expected the headers as a mapping whose names and values are of type str")
    return list(headers.items())


def epoch_ms(name: str, time: datetime) -> int:
    if not isinstance(time, datetime):
        raise TypeError(f"{name} is of type {type(time).__name__}; expected a datetime")
    if time.utcoffset() is None:
        remedy = "give it `tzinfo=timezone.utc` if it is in UTC, or call `.astimezone()` if it is in local time"
        raise Error("INVALID", f"{name} is {time}; expected a datetime with a time zone", remedy=remedy)
    return max(0, (time - EPOCH) // timedelta(milliseconds=1))


def position(start: Start) -> object:
    if isinstance(start, datetime):
        return {"time_ms": epoch_ms("start", start)}
    if isinstance(start, int) and start >= 0:
        return {"sequence": start}
    if start in ("earliest", "latest"):
        return start
    raise Error("INVALID", f"start is {start!r}; expected 'earliest', 'latest', a sequence or a datetime")


def subscribe(filter: str, start: Start, after: str | None, until_end: bool, pinned: Fields | None = None) -> bytes:
    if after is not None and not isinstance(after, str):
        raise TypeError(f"after is of type {type(after).__name__}; expected the `position` of a message")
    return encode("subscribe", filter=filter, start=position(start), after=after, until_end=until_end, pinned=pinned)


def retention(limits: Retention | None) -> Fields | None:
    if limits is None:
        return None
    if not isinstance(limits, Retention):
        raise TypeError(f"retention is of type {type(limits).__name__}; expected a unibus.Retention")
    return {
        "age_ms": milliseconds("retention.age", limits.age),
        "bytes": count("retention.bytes", limits.bytes),
        "messages": count("retention.messages", limits.messages),
    }


def consumer_settings(
    start: Start,
    key: str | None,
    ack_wait: float | None,
    retry: float | None,
    deliveries_max: int | None,
    unacked_max: int | None,
    rate: str | None,
) -> Fields:
    if rate is not None and not isinstance(rate, str):
        raise TypeError(f"rate is of type {type(rate).__name__}; expected a str such as '10/s'")
    return {
        "start": position(start),
        "key": key,
        "ack_wait_ms": milliseconds("ack_wait", ack_wait),
        "retry_ms": milliseconds("retry", retry),
        "deliveries_max": count("deliveries_max", deliveries_max),
        "unacked_max": count("unacked_max", unacked_max),
        "rate": rate,
    }
