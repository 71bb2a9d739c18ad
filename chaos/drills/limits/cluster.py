"""The limits of clusters, rooms and policies."""

import os
from dataclasses import replace
from typing import Any

from outcomes import Refused
from page import value
from rpc import batches, message, new_user, of_encoded_size, sha256, unknown_field
from stage import APPLY, LARGE, Stage
from trials import Add, fills, refuses, unreached


def plan(stage: Stage, *options: object, nodes: int = 1, shards: int = 1) -> None:
    hosts = "".join(
        f"[[node]]\nname = 'n{number}'\nhost = '127.0.{number // 250}.{number % 250 + 1}'\n" for number in range(nodes)
    )
    out = stage.new_name()
    stage.run("unibus-node", "plan", stage.write("cluster.toml", f"shards = {shards}\n{hosts}"), "--out", out, *options)


def start_and_stop(stage: Stage, *options: object) -> None:
    stage.run("unibus-node", "dev", "--json", "--control", "--dir", stage.new_name(), *options)


@refuses("NODES_MAX", "5")
def planned_nodes(stage: Stage, count: int) -> None:
    plan(stage, nodes=count)


@refuses("NODES_MAX", "5")
def running_nodes(stage: Stage, count: int) -> None:
    start_and_stop(stage, "--nodes", count, "--shards", 1)


@refuses("SPARES_MAX", "16")
def spares(stage: Stage, count: int) -> None:
    plan(stage, "--bundle", stage.new_name(), "--spares", count, nodes=3)


@refuses("SHARDS_MAX", "64")
def planned_shards(stage: Stage, count: int) -> None:
    plan(stage, shards=count)


@refuses("SHARDS_MAX", "64")
def running_shards(stage: Stage, count: int) -> None:
    start_and_stop(stage, "--nodes", 1, "--shards", count)


unreached(
    "ROOMS_MAX",
    "a million rooms take more than an hour to sign and create",
    "raft-store/machine/tests/machine/check.rs",
    "a_cluster_takes_rooms_up_to_its_limit",
)


def apply_members(stage: Stage, count: int) -> None:
    stage.apply("[rooms.other.members]\nadmin='admin'\n", (f"a{number}='member'" for number in range(count - 1)))


@fills("ROOM_MEMBERS_MAX", "10,?000", replace(APPLY, has_root=False), apply_members)
def members(stage: Stage) -> Add:
    room = stage.admin.call("CreateRoom", **stage.admin.new_room("crowd")).room

    def add(numbers: range) -> None:
        nonlocal room
        # The creator is the first member.
        users = [new_user(f"u{number}") for number in numbers if number > 0]
        stage.admin.call_each("AddUser", users)
        for user in users:
            room = stage.admin.change_roster(
                room,
                op="ROSTER_OP_ADD",
                subject_user=user["handle"],
                subject_key_fingerprint=sha256(user["user_key"]),
                role="ROOM_ROLE_MEMBER",
            )

    return add


@fills("INVITATION_EVENTS_MAX", "more than 10000 times")
def changes_after_an_invitation(stage: Stage) -> Add:
    def read_room() -> Any:
        return stage.admin.call("GetRoom", room={"room_id": stage.room}).room

    invited_at = read_room().roster_height
    for user in ("early", "late"):
        stage.write(user, stage.ctl("user", "invite", user, "--room", "plain"))

    def add(numbers: range) -> None:
        room = read_room()
        while room.roster_height - invited_at < numbers.stop:
            policy = {"persist": True, "retention": {"max_bytes": (1 << 30) + room.roster_height}}
            room = stage.admin.change_roster(room, op="ROSTER_OP_POLICY", policy=policy)

        user = "late" if numbers.start else "early"
        output = stage.run("unibusctl", "join", user, "--name", user)
        if read_room().members == room.members:
            raise Refused(output)

    return add


@refuses("ROSTER_ENTRY_BYTES_MAX", "16384")
def roster_event(stage: Stage, size: int) -> None:
    subject = stage.new_name()
    event_size = size - message("ActorProof", **stage.admin.actor).ByteSize()
    event = of_encoded_size(event_size, lambda padding: stage.admin.new_room(subject, unknown_field(padding))["event"])
    stage.admin.call("CreateRoom", event=event, actor=stage.admin.actor)


@refuses("SUBJECT_BYTES_MAX", "255")
def subject_bytes(stage: Stage, size: int) -> None:
    stage.admin.call("CreateRoom", **stage.admin.new_room("s" * size))


@refuses("SUBJECT_TOKENS_MAX", "16")
def subject_tokens(stage: Stage, count: int) -> None:
    stage.admin.call("CreateRoom", **stage.admin.new_room(".".join("s" * count)))


@fills("ROOMS_PER_SUBSCRIPTION_MAX", "20000 rooms", LARGE)
def rooms_of_a_subscription(stage: Stage) -> Add:
    def add(numbers: range) -> None:
        stage.admin.call_each("CreateRoom", (stage.admin.new_room(f"many.r{number}") for number in numbers))
        stage.admin.subscribe(filter="many.>", start={"latest": {}}).cancel()

    return add


@fills("EPHEMERAL_ROOMS_PER_NODE_MAX", "100000 ephemeral rooms", LARGE)
def ephemeral_rooms(stage: Stage) -> Add:
    kept = []

    def add(numbers: range) -> None:
        for batch in batches(numbers, value("ROOMS_PER_SUBSCRIPTION_MAX")):
            subjects = (f"from{batch.start}.r{number}" for number in batch)
            stage.admin.call_each("CreateRoom", (stage.admin.new_room(name, is_stored=False) for name in subjects))
            kept.append(stage.admin.subscribe(filter=f"from{batch.start}.>", start={"latest": {}}))

    return add


@refuses("PLAINTEXT_EXCEPTIONS_MAX", "64")
def plaintext_exceptions(stage: Stage, count: int) -> None:
    policy = {"forbids_plaintext": True, "plaintext_exceptions": [f"e{number}" for number in range(count)]}
    stage.admin.call("SetPolicy", request_id=os.urandom(16), policy=policy)


@refuses("ROOM_QUOTAS_MAX", "256")
def quotas(stage: Stage, count: int) -> None:
    lines = "".join(f"r{number} = '1GiB'\n" for number in range(count))
    stage.ctl("apply", stage.write("org.toml", f"[quotas.room_bytes]\n{lines}"))
