import functools
from collections.abc import Callable
from typing import Any

import unibus


@functools.cache
def visits() -> unibus.sync.Room:
    """Connects at the first request, which comes after the server has forked."""
    return unibus.sync.connect().ensure_room("web.visits")


def application(environ: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
    ack = visits().publish(environ["PATH_INFO"])
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [b"visit %d\n" % ack.sequence]
