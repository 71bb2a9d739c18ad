"""A cluster of one node that is restored from a backup of the live one, with a certificate authority of its own."""

import subprocess
from pathlib import Path

from stage import Process, free_port, shell, until


class RestoredCluster:
    """`admin` and `service` are shell commands that point the admin and a credential bundle at this cluster."""

    def __init__(self, admin_identity: str) -> None:
        port = free_port()
        Path("restored.toml").write_text(
            'shards = 1\n[[node]]\nname = "n1"\nhost = "127.0.0.1"\ndata_dir = "data"\n'
            f"client_port = {port}\npeer_port = {free_port()}\nadmin_port = {free_port()}\n"
        )
        shell("""
            UNIBUS_CREDENTIALS_FILE=s3-backup.credentials unibusctl backup create live-backup
            unibus-node restore live-backup --hosts restored.toml --out restored
        """)
        Process("restored", "unibus-node run --config restored/n1/node.toml")
        probe = ["unibus-node", "probe", "readyz", "--config", "restored/n1/node.toml"]
        until("the restored node is ready", lambda: subprocess.call(probe, stderr=subprocess.DEVNULL) == 0)

        authority = Path("restored/n1/client-ca.crt").absolute()
        self.service = f"export UNIBUS_CA_FILE={authority} UNIBUS_NODES=127.0.0.1:{port}"
        self.admin = f"{self.service} UNIBUS_IDENTITY_FILE={admin_identity}"
        shell(f"{self.admin}; unibusctl trust open --plan restored --yes")

    def bodies(self, subject: str) -> bytes:
        command = f"{self.admin}; unibusctl sub {subject} --from earliest --until-end --raw"
        return subprocess.check_output(["bash", "-c", command])
