#!/usr/bin/env bash
# Runs the checks that the gate has no time for: an hour and a half on a quiet machine with 2 cores, as root. Every night has
# seeds of its own. Simulated and real runs add lines to the ledger; after a failure the other checks still run.
set -uo pipefail
cd "$(dirname "$0")/.."
chaos=target/release/unibus-chaos
ledger=(--ledger target/chaos-ledger.jsonl)
night=$(($(date +%s) / 86400))
failed=()
run() {
  printf '\n== %s\n' "$*"
  "$@" || failed+=("$? from: $*")
}

cargo build --release --workspace --locked || exit 3
run .ci/deny
JUDGE_SPEED=1 run chaos/drills/smoke/run
run "$chaos" sim --seeds "${SEEDS:-1500}" --first-seed "$((night * 100000))" --jobs 2 "${ledger[@]}"
run "$chaos" run --all --seed "$night" --report target/chaos-report "${ledger[@]}"
run "$chaos" power --rounds 100 --seed "$night" "${ledger[@]}"
SEED=$night run chaos/drills/fuzz/run 120

printf '\n%s failed\n' "${#failed[@]}"
printf '  %s\n' ${failed[@]+"${failed[@]}"}
[ ${#failed[@]} = 0 ]
