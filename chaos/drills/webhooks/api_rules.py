"""Keeps schemathesis from sending options that openapi.json can forbid together only in words."""

import importlib
from typing import Any


def filter_case(context: Any, case: Any) -> bool:
    query = case.query if isinstance(case.query, dict) else {}
    if "from" in query and "last" in query:
        return False
    # The coverage phase sends this value as a valid one, although the pattern of entity tags demands quotes.
    if any((case.headers or {}).get(name) == "0" for name in ["If-Match", "If-None-Match"]):
        return False
    # A body may have any type but this one.
    if str(case.media_type).startswith("multipart/"):
        return False
    # This option needs a key.
    if str(query.get("keep_first")).lower() == "true" and "Idempotency-Key" not in (case.headers or {}):
        return False
    # A schedule takes exactly one kind of time.
    if case.method.upper() == "PUT" and "/schedules/" in case.path:
        return "in" in query and not query.keys() & {"at", "every", "cron", "zone"}
    # Only an event stream reads this header, and the answer to that request would never end.
    if "Last-Event-ID" in (case.headers or {}):
        return False
    # Random bodies are empty, or have many lines under one idempotency key.
    return str(query.get("lines")).lower() != "true"


importlib.import_module("schemathesis").hook(filter_case)
