"""An HTTP client that stops sending when the server answers, and the gate and the console behind it."""

import html
import http.client
import json
import re
import select
import socket
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from itertools import chain
from typing import Any

from outcomes import Failed, Refused
from page import KIB
from rpc import shares
from stage import Stage

HOOK_SECRET = "secret-of-the-drill"
PIECE_BYTES = 64 * KIB


class Filler:
    """A part of a request that is made of one repeated byte, and is never built as a whole."""

    def __init__(self, size: int, byte: bytes = b"x") -> None:
        self.size = size
        self.byte = byte

    def __len__(self) -> int:
        return self.size


def pieces(part: bytes | Filler) -> Iterable[bytes]:
    if isinstance(part, Filler):
        return (part.byte * share for share in shares(part.size, PIECE_BYTES))
    return (part[start : start + PIECE_BYTES] for start in range(0, len(part), PIECE_BYTES))


class Server:
    def __init__(self, address: str, headers: Mapping[str, str]) -> None:
        self.address = address
        self.headers = dict(headers)

    def head(self, method: str, path: str, length: int, headers: Mapping[str, str]) -> bytes:
        fields = {"host": self.address, "content-length": str(length), **self.headers, **headers}
        return "".join(
            [f"{method} {path} HTTP/1.1\r\n", *(f"{name}: {text}\r\n" for name, text in fields.items()), "\r\n"]
        ).encode()

    def send(self, method: str, path: str, *body: bytes | Filler, headers: Mapping[str, str] = {}) -> tuple[Any, str]:
        """Returns the headers and the body of the answer."""
        host, port = self.address.split(":")
        with socket.create_connection((host, int(port)), 120) as connection:
            # A server that has refused the request closes the connection, but its answer can still be read.
            with suppress(ConnectionError):
                for piece in chain(*map(pieces, [self.head(method, path, sum(map(len, body)), headers), *body])):
                    if select.select([connection], [connection], [])[0]:
                        break
                    connection.sendall(piece)
            answer = http.client.HTTPResponse(connection)
            answer.begin()
            text = answer.read().decode()
        if answer.status >= 400:
            raise (Refused if answer.status < 500 else Failed)(f"{answer.status} {text}")
        return answer.headers, text

    def json(self, method: str, path: str, *body: bytes | Filler, headers: Mapping[str, str] = {}) -> Any:
        return json.loads(self.send(method, path, *body, headers=headers)[1] or "null")


@cache
def gate(stage: Stage) -> Server:
    """Starts a gate with a token, a hook and a consumer for the encrypted room `web`."""
    stage.create_room("web")
    stage.write("hook.secret", HOOK_SECRET)
    stage.write(
        "gate.toml",
        "listen = '127.0.0.1:0'\n[[hook]]\nname = 'h'\nkind = 'token'\nroom = 'web'\nsecret_file = 'hook.secret'\n",
    )
    token = stage.ctl("gate", "token", "t", "--publish", "web", "--subscribe", "web").strip()
    server = Server(start_gate(stage, "gate.toml"), {"authorization": f"Bearer {token}"})
    server.send("PUT", "/rooms/web/consumers/worker")
    return server


def start_gate(stage: Stage, configuration: str) -> str:
    """Returns the address on which the gate listens."""
    process = stage.start("gate", "--config", configuration, "--json")
    assert process.stdout
    if found := re.search(r"127\.0\.0\.1:\d+", process.stdout.readline().decode()):
        return found[0]
    code = process.wait()
    raise (Refused if code in (1, 2) else Failed)((stage.folder / "gate.log").read_text())


class Console(Server):
    def __init__(self, stage: Stage) -> None:
        process = stage.start("console", "--port", 0, "--json")
        assert process.stdout
        address, link = json.loads(process.stdout.readline())["url"].removeprefix("http://").split("/", 1)
        super().__init__(address, {"origin": f"http://{address}"})
        cookie = self.send("GET", f"/{link}")[0]["set-cookie"]
        self.headers["cookie"] = cookie.split(";")[0]
        self.root = cookie.split("Path=")[1].split(";")[0]

    def submit(self, page: str, action: str, fields: int = 0, file: Filler | None = None) -> None:
        """Submits a form of a page with a file, or with so many fields in all."""
        text = self.send("GET", f"{self.root}/{page}")[1]
        if f'action="do/{action}"' not in text:
            query = html.unescape(text.split(f'href="do/{action}?')[1].split('"')[0])
            text = self.send("GET", f"{self.root}/do/{action}?{query}")[1]
        form = text.split(f'action="do/{action}"')[1].split("</form>")[0]
        values = re.findall(r'<input type="hidden" name="(.*?)" value="(.*?)"', form)
        values += [(f"f{number}", "") for number in range(len(values), fields)]

        part = "--edge\r\ncontent-disposition: form-data; name="
        body: list[bytes | Filler] = [
            "".join(f'{part}"{name}"\r\n\r\n{html.unescape(value)}\r\n' for name, value in values).encode()
        ]
        if file:
            body += [f'{part}"file"; filename="file"\r\n\r\n'.encode(), file, b"\r\n"]
        self.send(
            "POST",
            f"{self.root}/do/{action}",
            *body,
            b"--edge--\r\n",
            headers={"content-type": "multipart/form-data; boundary=edge"},
        )
