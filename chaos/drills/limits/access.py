"""The limits of the access log, and of the certificates that it replaces."""

import os
from collections.abc import Callable
from typing import Any

from rpc import User, message, now_ms, of_encoded_size, sha256, unknown_field
from stage import Stage
from trials import Add, fills, refuses, unreached

# The size of a record that `own_entries` appends. It divides the limit.
OWN_RECORD_BYTES = 4096


def revocation(user: User, padding: int = 0, signer_device: bytes = b"") -> Any:
    """Returns an entry in which the user revokes an invented device."""
    change = {"device": {"user": user.name, "device_ids": [os.urandom(16)]}}
    entry = message("AccessEntry", created_ms=now_ms(), signer=user.name, signer_device=signer_device, changes=[change])
    entry.MergeFromString(unknown_field(padding) if padding else b"")
    return entry


def append(user: User, build: Callable[[Callable[[Any], Any]], Any]) -> None:
    """Appends the record that `build` returns. It gets a function that seals an entry for the next place in the log."""
    log = user.call("ReadAccess", from_height=2**32)

    def seal(entry: Any) -> Any:
        encoded = entry.SerializeToString()
        head = message("AccessHead", height=log.height + 1, hash=sha256(log.hash + encoded))
        if entry.signer_device:
            signature = {"head": user.sign("access-head", head, user.device.key), "actor": user.actor}
        else:
            signature = {"head": user.sign("access-head", head, user.key)}
        return message("AccessRecord", entry=encoded, seal=signature)

    user.call("AppendAccess", request_id=os.urandom(16), from_height=log.height + 1, records=[build(seal)])


@refuses("ACCESS_ENTRY_BYTES_MAX", "262144")
def entry_bytes(stage: Stage, size: int) -> None:
    entry = of_encoded_size(size, lambda padding: revocation(stage.admin, padding, stage.admin.device.id))
    append(stage.admin, lambda seal: seal(entry))


def append_own_record(stage: Stage, size: int) -> None:
    """Appends a record of `size` bytes that is sealed with the user key, and so without the admin role."""
    append(stage.admin, lambda seal: of_encoded_size(size, lambda padding: seal(revocation(stage.admin, padding))))


@fills("ACCESS_OWN_BYTES_MAX", "256 KiB", at_once=append_own_record)
def own_entries(stage: Stage) -> Add:
    def add(numbers: range) -> None:
        for _ in numbers[::OWN_RECORD_BYTES]:
            append_own_record(stage, OWN_RECORD_BYTES)

    return add


for limit in ("CERTIFICATE_LINKS_MAX", "CERTIFICATE_PATHS_MAX", "CERTIFICATE_FILTERS_MAX"):
    unreached(
        limit,
        "only versions 0.3 and 0.4 issue certificates",
        "raft-store/machine/tests/machine/certificates.rs",
        "paths_get_the_verdicts_of_the_shared_vectors",
    )
