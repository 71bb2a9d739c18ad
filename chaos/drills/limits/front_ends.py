"""The limits of the HTTP gate, the MCP server and the console."""

import json
from functools import cache
from itertools import chain
from subprocess import Popen
from typing import Any

from outcomes import Refused
from rpc import shares
from stage import Stage
from trials import cuts, refuses, waits
from web import HOOK_SECRET, Console, Filler, gate, pieces

console = cache(Console)


@cache
def mcp_server(stage: Stage) -> "Popen[bytes]":
    assert stage.room
    return stage.start("mcp", "--locks", "plain")


def ask_mcp(stage: Stage, *line: bytes | Filler) -> Any:
    server = mcp_server(stage)
    assert server.stdin and server.stdout
    server.stdin.writelines(chain(*map(pieces, line), [b"\n"]))
    server.stdin.flush()
    answer = json.loads(server.stdout.readline())
    if "error" in answer:
        raise Refused(answer["error"]["message"])
    return answer["result"]


def mcp_request(method: str, **parameters: Any) -> bytes:
    return json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": parameters}).encode()


@cache
def initialize_mcp(stage: Stage) -> None:
    client = {"name": "drill", "version": "1"}
    ask_mcp(stage, mcp_request("initialize", protocolVersion="2025-06-18", capabilities={}, clientInfo=client))


def call_tool(stage: Stage, tool: str, **arguments: Any) -> Any:
    initialize_mcp(stage)
    result = ask_mcp(stage, mcp_request("tools/call", name=tool, arguments=arguments))
    if result.get("isError"):
        raise Refused(result["content"][0]["text"])
    return result["structuredContent"]


def history(stage: Stage, limit: int) -> list[Any]:
    return list(call_tool(stage, "history", room="plain", limit=limit)["messages"])


@refuses("LINES_BYTES_MAX", "4 MiB|4194304")
def bytes_of_lines(stage: Stage, size: int) -> None:
    lines: list[list[bytes | Filler]] = [[Filler(share - 1), b"\n"] for share in shares(size, 1_000_000)]
    gate(stage).send("POST", "/rooms/web?lines", *chain(*lines))


@refuses("LINES_MAX in gate/publish.rs", "10,?000")
def lines(stage: Stage, count: int) -> None:
    gate(stage).send("POST", "/rooms/web?lines", b"a\n" * count)


@refuses("LINES_HEADERS_BYTES_MAX", "8 MiB")
def headers_of_lines(stage: Stage, size: int) -> None:
    # Each line's headers count as 4 KiB, including the one in which the gate names the token. The size is rounded up.
    padding = 4096 - len("unibus-gate" + "t") - len("a") - 2 * 64
    gate(stage).send("POST", "/rooms/web?lines", b"a\n" * -(-size // 4096), headers={"message-a": "v" * padding})


@refuses("BUFFER_BYTES", "^431")
def request_head(stage: Stage, size: int) -> None:
    padding = size - len(gate(stage).head("GET", "/livez", 0, {"padding": ""}))
    gate(stage).send("GET", "/livez", headers={"padding": "p" * padding})


@refuses("KEY_BYTES_MAX", "255")
def idempotency_key(stage: Stage, size: int) -> None:
    gate(stage).send("POST", "/rooms/web", b"body", headers={"idempotency-key": "k" * size})


@refuses("DELIVERY_BYTES_MAX", "25 MiB|26214400")
def webhook(stage: Stage, size: int) -> None:
    gate(stage).send("POST", "/hooks/h", Filler(size), headers={"authorization": f"Bearer {HOOK_SECRET}"})


@refuses("LIMIT_MAX in gate/read.rs", "1,?000")
def messages_of_a_get(stage: Stage, count: int) -> None:
    gate(stage).send("GET", f"/rooms/web?limit={count}")


@waits("WAIT_MAX")
def wait_of_a_get(stage: Stage, ms: int) -> None:
    gate(stage).send("GET", f"/rooms/web?from=latest&wait={ms}ms")


@refuses("FETCH_JOBS_MAX", "100")
def jobs_of_a_fetch(stage: Stage, count: int) -> None:
    gate(stage).send("POST", f"/rooms/web/consumers/worker/fetch?count={count}")


@cache
def fetched_job(stage: Stage) -> str:
    gate(stage).send("POST", "/rooms/web", b"job")
    return str(gate(stage).json("POST", "/rooms/web/consumers/worker/fetch?wait=10s")["messages"][0]["position"])


@refuses("SETTLE_BODY_BYTES_MAX", "128 KiB|131072")
def settlement(stage: Stage, size: int) -> None:
    body = json.dumps({"renew": [fetched_job(stage)]}).encode()
    gate(stage).send("POST", "/rooms/web/consumers/worker/settle", body, Filler(size - len(body), b" "))


@refuses("LINE_BYTES_MAX", "4 MiB")
def mcp_bytes(stage: Stage, size: int) -> None:
    initialize_mcp(stage)
    # The line end counts.
    ask_mcp(stage, mcp_request("ping"), Filler(size - len(mcp_request("ping")) - 1, b" "))


@refuses("VALUES_MAX", "10000")
def mcp_values(stage: Stage, count: int) -> None:
    initialize_mcp(stage)
    # The request has 13 names and values around the elements of the list.
    ask_mcp(stage, mcp_request("ping", _meta={"list": [0] * (count - 13)}))


@refuses("LIMIT_MAX in mcp/arguments.rs", "0 to 100")
def mcp_limit(stage: Stage, count: int) -> None:
    history(stage, count)


@refuses("WAIT_SECONDS_MAX", "0 to 600")
def mcp_wait(stage: Stage, seconds: int) -> None:
    # The lock is free, so the call returns at once.
    call_tool(stage, "lock", room="plain", name=stage.new_name(), wait_seconds=seconds)


@cuts("TEXT_CHARS_MAX")
def mcp_message(stage: Stage, count: int) -> int:
    stage.admin.publish(stage.room, [{"body": b"t" * count}])
    return len(history(stage, 1)[-1]["text"])


@cuts("RESULT_CHARS_MAX")
def mcp_result(stage: Stage, count: int) -> int:
    """Publishes messages of so many characters in all. A result ends with a whole message, so its size is rounded up."""
    size = 5000
    for share in shares(count, size):
        stage.admin.publish(stage.room, [{"body": b"t" * share}])
    shown = sum(len(json.dumps(message, separators=(",", ":"))) for message in history(stage, 50))
    return -(-shown // size) * size


@refuses("FILE_BYTES_MAX in submit.rs", "16(.0)? MiB")
def console_file(stage: Stage, size: int) -> None:
    assert stage.room
    console(stage).submit("rooms/plain/messages", "blob-put", file=Filler(size))


@refuses("FIELDS_MAX", "1000 fields")
def console_fields(stage: Stage, count: int) -> None:
    console(stage).submit("rights", "plaintext-forbid", fields=count)
