"""Prints an unused TCP port: above those of `unibus-node dev`, and below those of outgoing connections."""

import random
import socket

for port in random.sample(range(30_000, 32_768), 200):
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            continue
    print(port)
    break
else:
    raise SystemExit("nearly all ports from 30000 to 32767 are in use")
