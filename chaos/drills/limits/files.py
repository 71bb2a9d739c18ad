"""The limits of the files that the programs read."""

import json
from pathlib import Path

from outcomes import Refused
from page import value
from rpc import shares
from stage import APPLY, Stage, free_ports
from trials import refuses
from web import start_gate


def invitation(stage: Stage) -> str:
    return stage.ctl("user", "invite", stage.new_name()).strip() + "\n"


def join(stage: Stage, file: Path) -> None:
    stage.run("unibusctl", "join", file, "--name", stage.new_name())


@refuses("FILE_BYTES_MAX in base/input.rs", "64 MiB", APPLY)
def apply_bytes(stage: Stage, size: int) -> None:
    stage.ctl("apply", "--dry-run", stage.write_padded("org.toml", "[rooms]\n#", size))


@refuses("TOKENS_MAX", "10,000,000", APPLY)
def apply_tokens(stage: Stage, count: int) -> None:
    # A table's header counts as 12 tokens, and each line end as one.
    stage.ctl("apply", "--dry-run", stage.write_padded("org.toml", "[rooms]", len("[rooms]") + count - 12, "\n"))


@refuses("TOKENS_MAX", "10,000,000", APPLY)
def apply_tables(stage: Stage, count: int) -> None:
    """Parses the costliest kind of file, in which all is tables. The header counts as 13 tokens, and a room as 30."""
    rooms = (value("TOKENS_MAX") - 13) // 30
    lines = "".join(f"r{number}={{members={{admin='admin'}}}}\n" for number in range(rooms))
    text = f"[rooms]\n{lines}"
    file = stage.write_padded("org.toml", text, len(text) + count - 13 - 30 * rooms, "\n")
    try:
        stage.run("unibusctl", "apply", file)
    except Refused as refusal:
        # `apply` looks for its cluster when it has read the file. There is none, since the rooms would take an hour.
        if "no profile" not in str(refusal):
            raise


@refuses("FILE_BYTES_MAX in kv_file/mod.rs", "16 MiB")
def import_bytes(stage: Stage, size: int) -> None:
    assert stage.room
    values = "".join(
        f"K{number}={'v' * 60_000}\n" for number in range(value("FILE_BYTES_MAX in kv_file/mod.rs") // 60_010)
    )
    stage.ctl("kv", "import", "plain", stage.write_padded("keys.env", values + "#", size))


@refuses("LINES_MAX in dotenv.rs", "400,000")
def import_lines(stage: Stage, count: int) -> None:
    assert stage.room
    stage.ctl("kv", "import", "plain", stage.write("keys.env", "#\n" * (count - 1) + "K=v\n"))


@refuses("CONFIG_BYTES_MAX", "4 MiB")
def gate_configuration(stage: Stage, size: int) -> None:
    start_gate(stage, stage.write_padded("gate.toml", "listen = '127.0.0.1:0'\n#", size).name)


@refuses("FILE_BYTES_MAX in bundle.rs", "4 MiB")
def cluster_file(stage: Stage, size: int) -> None:
    file = stage.write_padded("cluster.toml", "[[node]]\nname = 'n1'\nhost = '127.0.0.1'\n#", size)
    stage.run("unibus-node", "plan", file, "--out", stage.new_name())


@refuses("FILE_BYTES_MAX in bundle.rs", "4 MiB")
def node_bundle(stage: Stage, size: int) -> None:
    bundle = stage.folder / "nodes.bundle"
    if not bundle.exists():
        host = f"[[node]]\nname = 'n1'\nhost = '127.0.0.1'\ndata_dir = '{stage.folder}/data'\n{free_ports()}"
        stage.run("unibus-node", "plan", stage.write("cluster.toml", host), "--bundle", bundle)
    stage.run("unibus-node", "check-config", "--bundle", stage.write_padded("padded", bundle.read_text(), size, "\n"))


@refuses("CREDENTIAL_BYTES_MAX", "16 MiB")
def credential_bundle(stage: Stage, size: int) -> None:
    name = stage.new_name()
    stage.ctl("service", "new", name)
    padded = stage.write_padded("padded", (stage.folder / f"{name}.credentials").read_text(), size, "\n")
    stage.ctl("whoami", UNIBUS_CREDENTIALS_FILE=str(padded))


@refuses("CREDENTIAL_BYTES_MAX", "16 MiB")
def authority_of_a_profile(stage: Stage, size: int) -> None:
    padded = stage.write_padded("ca.crt", Path(stage.cluster["ca"]).read_text(), size, "\n")
    profile = stage.folder / ".config/unibus/profiles/dev.json"
    profile.write_text(json.dumps(json.loads(profile.read_text()) | {"ca": str(padded)}))
    stage.ctl("whoami")


@refuses("BYTES_MAX in passphrase.rs", "256 KiB")
def text_around_an_invitation(stage: Stage, size: int) -> None:
    join(
        stage,
        stage.write("mail", "".join("x" * (share - 1) + "\n" for share in shares(size, 4000)) + invitation(stage)),
    )


@refuses("LINES_MAX in passphrase.rs", "1,?000 lines")
def lines_around_an_invitation(stage: Stage, count: int) -> None:
    join(stage, stage.write("mail", "x\n" * count + invitation(stage)))
