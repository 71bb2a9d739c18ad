"""Publishes and subscribes from Python through the Rust SDK. It needs only libunibus.so, from the crate unibus-c.

    from unibus import Client
    client = Client("bob.identity", "client-ca.crt", "n1:7400,n2:7400,n3:7400", "keys")
    client.publish("team.secrets", b"hello")
    for message in client.subscribe("team.secrets", "earliest"):
        if "body" in message:
            print(message["user"], message["body"])
"""
import base64, ctypes, json, os, pathlib

library = os.environ.get("UNIBUS_LIBRARY", pathlib.Path(__file__).parents[2] / "target/release/libunibus.so")
c = ctypes.CDLL(str(library))
text, pointer = ctypes.c_char_p, ctypes.c_void_p
for name, result, arguments in [
    ("unibus_open", pointer, [text, text, text, text, ctypes.POINTER(pointer)]),
    ("unibus_open_from_env", pointer, [ctypes.POINTER(pointer)]),
    ("unibus_publish", pointer, [pointer, text, text, ctypes.c_size_t]),
    ("unibus_subscribe", pointer, [pointer, text, text, ctypes.POINTER(pointer)]),
    ("unibus_next", pointer, [pointer, ctypes.c_uint32]),
    ("unibus_free", None, [pointer]),
    ("unibus_unsubscribe", None, [pointer]),
    ("unibus_close", None, [pointer]),
]:
    getattr(c, name).restype, getattr(c, name).argtypes = result, arguments


class UnibusError(Exception):
    """An error of a node or the SDK; `code` is that of `unibusctl`."""

    def __init__(self, error):
        super().__init__(f"{error['message']} [{error['code']}]")
        self.code = error["code"]


def taken(found):
    """Returns the value of an answer and frees the answer."""
    value = json.loads(ctypes.string_at(found))
    c.unibus_free(found)
    if "error" in value:
        raise UnibusError(value["error"])
    return value


def opened(function, *arguments):
    error = pointer()
    made = function(*arguments, ctypes.byref(error))
    return made or taken(error)


class Client:
    def __init__(self, identity, ca, nodes, keys):
        self.inner = opened(c.unibus_open, *(str(one).encode() for one in (identity, ca, nodes, keys)))

    @classmethod
    def from_env(cls):
        """Signs in with the credentials in the environment, or else with the default profile."""
        client = cls.__new__(cls)
        client.inner = opened(c.unibus_open_from_env)
        return client

    def publish(self, subject, body):
        """Returns the sequence of the message once it is fsynced on a majority of the nodes."""
        return taken(c.unibus_publish(self.inner, subject.encode(), body, len(body)))["sequence"]

    def subscribe(self, filter, start="latest", wait_ms=1000):
        """Yields messages for ever, and {"caught_up": True} once, after those that were stored before."""
        subscription = opened(c.unibus_subscribe, self.inner, filter.encode(), str(start).encode())
        try:
            while True:
                if found := c.unibus_next(subscription, wait_ms):
                    message = taken(found)
                    if "body" in message:
                        message["body"] = base64.b64decode(message["body"])
                    yield message
        finally:
            c.unibus_unsubscribe(subscription)

    def close(self):
        c.unibus_close(self.inner)
