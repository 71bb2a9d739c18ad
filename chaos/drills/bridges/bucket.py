"""The guide's backups, to the S3 server of rclone."""

import os
from pathlib import Path

from stage import TIMEOUT, Process, blocks, free_port, listens, service, shell, until


class Bucket:
    def __init__(self) -> None:
        setup, self._command, self._restore = blocks("Backups to S3")
        self._port = free_port()
        remote = {
            "TYPE": "s3",
            "PROVIDER": "Rclone",
            "ENDPOINT": f"http://127.0.0.1:{self._port}",
            "ACCESS_KEY_ID": "drill",
            "SECRET_ACCESS_KEY": os.urandom(8).hex(),
        }
        os.environ.update({f"RCLONE_CONFIG_S3_{name}": value for name, value in remote.items()})
        os.environ.update(RCLONE_CONFIG="/dev/null", RCLONE_LOW_LEVEL_RETRIES="1", AWS_EC2_METADATA_DISABLED="true")
        self._folder = Path("s3/unibus-backups")
        self._folder.mkdir(parents=True)
        key = 'RCLONE_AUTH_KEY=\\"drill,$RCLONE_CONFIG_S3_SECRET_ACCESS_KEY\\"'
        self._server = Process("s3", f"{key} rclone serve s3 -vv --addr 127.0.0.1:{self._port} s3")
        until("the S3 server listens", lambda: listens(self._port))
        shell(setup)

    def begin_backup(self, settings: str = "") -> Process:
        return service("backup", f"{settings} {self._command}")

    def expect_failure(self, backup: Process) -> None:
        assert backup.child.wait(TIMEOUT) != 0, "an interrupted backup has reported success"
        assert not list(self._folder.glob("verified/*")), "an interrupted backup counts as verified"

    def _begin_slow_upload(self) -> Process:
        def uploads() -> int:
            return self._server.log.read_text().lower().count("initiate multipart upload")

        before = uploads()
        backup = self.begin_backup("RCLONE_BWLIMIT=1M")
        until("the upload has begun", lambda: uploads() > before)
        return backup

    def check(self) -> None:
        self.expect_failure(service("backup", self._command.replace("s3:", "")))
        assert not Path("unibus-backups").exists(), "a backup has gone to a local folder"
        self.expect_failure(service("backup", self._command.replace("unibus-backups", "misspelt")))

        backup = self._begin_slow_upload()
        backup.kill()
        self.expect_failure(backup)

        backup = self._begin_slow_upload()
        self._server.kill()
        self.expect_failure(backup)
        self._server.start()
        until("the S3 server listens", lambda: listens(self._port))

        assert self.begin_backup().child.wait(TIMEOUT) == 0, "the backup has failed"
        [archive] = self._folder.glob("verified/*")
        shell(f"unibusctl backup verify {archive}")
        print(shell(self._restore))
