"""Keeps schemathesis from sending options that openapi.json can forbid together only in words."""

import importlib
from typing import Any


def filter_case(context: Any, case: Any) -> bool:
    query = case.query if isinstance(case.query, dict) else {}
    if "from" in query and "last" in query:
        return False
    # Only an event stream reads this header, and the answer to that request would never end.
    if "Last-Event-ID" in (case.headers or {}):
        return False
    # Random bodies are empty, or have many lines under one idempotency key.
    return str(query.get("lines")).lower() != "true"


importlib.import_module("schemathesis").hook(filter_case)
