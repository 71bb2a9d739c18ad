"""The limits of the access log, and of the certificates that it replaces."""

import os
from collections.abc import Callable
from itertools import pairwise
from typing import Any

from outcomes import Refused
from rpc import Device, PrivateKey, User, message, now_ms, of_encoded_size, public, sha256, unknown_field
from stage import WITHOUT_ROOT, Stage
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


def certify(issuer: User, holder: User, root: User, filters: int) -> dict[str, Any]:
    """Returns a link in which `issuer` certifies `holder` as an admin, as versions 0.3 and 0.4 do."""
    certificate = message(
        "UserCertificate",
        user=holder.name,
        key_fingerprint=sha256(public(holder.key)),
        is_admin=True,
        creates=[f"f{number}" for number in range(filters)],
        root=sha256(public(root.key)),
        created_ms=now_ms(),
    )
    return {"certificate": issuer.sign("user-certificate", certificate, issuer.device.key), "issuer": issuer.actor}


def begin_log_as_certified_admin(stage: Stage, links: int = 1, filters: int = 0) -> None:
    """Sends the first entry of the access log after an upgrade. Its seal has the path from the admin to the root."""
    admin = stage.admin
    issuers = [User(stage.node, stage.new_name(), PrivateKey.generate(), Device()) for _ in range(links)]
    root = issuers[-1]
    path = [certify(issuer, holder, root, filters) for holder, issuer in pairwise([admin, *issuers])]
    admins = [{"user": {"name": user.name, "user_key": public(user.key), "is_admin": True}} for user in (root, admin)]
    changes = [*admins, {"root": {"user": root.name}}]
    entry = message(
        "AccessEntry", created_ms=now_ms(), signer=admin.name, signer_device=admin.device.id, changes=changes
    )

    def seal_with_path(seal: Callable[[Any], Any]) -> Any:
        record = seal(entry)
        record.seal.path.CopyFrom(message("CertificatePath", links=path))
        return record

    try:
        append(admin, seal_with_path)
    except Refused as refusal:
        # The node compares the roots once it has verified the path. Only a cluster of 0.3 or 0.4 has a root to match.
        if "another root than the cluster's certificates" not in str(refusal):
            raise


@refuses("CERTIFICATE_LINKS_MAX", "8 links", WITHOUT_ROOT)
def certificate_links(stage: Stage, count: int) -> None:
    begin_log_as_certified_admin(stage, links=count)


@refuses("CERTIFICATE_FILTERS_MAX", "64 filters", WITHOUT_ROOT)
def certificate_filters(stage: Stage, count: int) -> None:
    begin_log_as_certified_admin(stage, filters=count)


unreached(
    "CERTIFICATE_PATHS_MAX",
    "only versions 0.3 and 0.4 store certificates, and no request carries more than one path for a key",
    "raft-store/machine/tests/machine/certificates.rs",
    "paths_get_the_verdicts_of_the_shared_vectors",
)
