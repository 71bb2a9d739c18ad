"""Checks that each limit has a trial, and runs the chosen trials, each on a stage of its own."""

import importlib
import sys
import time
import traceback

import page
from outcomes import Failed, Refused
from stage import Stage
from trials import TRIALS, UNREACHED, Trial

SUBJECTS = (
    "messages",
    "encryption",
    "cluster",
    "users",
    "access",
    "consumers",
    "state",
    "connections",
    "files",
    "backups",
    "front_ends",
    "memory",
)


def passes(trial: Trial) -> bool:
    began = time.monotonic()
    stage = Stage(trial.setup)
    try:
        with stage:
            verdict = f"ok      {trial.name}: {trial.run(stage)}"
    except (Failed, Refused) as error:
        verdict = f"FAILED  {trial.name}: {type(error).__name__.lower()}: {str(error)[:1000]}"
    except Exception:  # noqa: BLE001 - a fault of one trial must not hide the results of the others
        verdict = f"FAILED  {trial.name}: {traceback.format_exc(-3)}"
    print(f"{verdict} ({time.monotonic() - began:.0f} s{stage.watchdog.describe_peaks()})", flush=True)
    return verdict.startswith("ok")


def main(chosen: set[str]) -> int:
    for subject in SUBJECTS:
        importlib.import_module(subject)
    names = [trial.name for trial in TRIALS if trial.subject != "memory"]
    covered = {page.find(name) for name in [*names, *UNREACHED]}
    missing = [limit for limit in page.LIMITS if limit not in covered]
    for limit in missing:
        print(f"FAILED  {limit.constant}: limits.md states it, but chaos/drills/limits has no trial for it")

    def words_for(trial: Trial) -> set[str]:
        return {trial.subject, trial.name.split()[0]}

    if unknown := chosen.difference(*map(words_for, TRIALS)):
        sys.exit(f"found {', '.join(unknown)}, expected the name of a limit or one of: {', '.join(SUBJECTS)}")
    trials = [trial for trial in TRIALS if not chosen or chosen & words_for(trial)]
    failed = [trial for trial in trials if not passes(trial)]

    for name, why in UNREACHED.items():
        print(f"NOT REACHED  {name}: {why}")
    print(f"{len(trials) - len(failed)} of {len(trials)} trials passed; {len(missing)} limits have none")
    return 1 if failed or missing else 0


if __name__ == "__main__":
    sys.exit(main(set(sys.argv[1:])))
