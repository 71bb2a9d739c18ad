#!/usr/bin/env bash
# Runs the longest checks once a week, on a quiet machine with 2 cores, as root. Every planted bug must be caught.
set -uo pipefail
cd "$(dirname "$0")/.."
failed=0
run() {
  printf '\n== %s\n' "$*"
  "$@" || failed=$((failed + 1))
}

chaos=target/release/unibus-chaos
cargo build --release --workspace --locked --features unibus-chaos/mutants --bin unibus-chaos || exit 3
run "$chaos" sim --every-mutant --seeds 300
cargo build --release --workspace --locked || exit 3
run "$chaos" soak --for 60m --ledger target/chaos-ledger.jsonl
run "$chaos" real tree
run "$chaos" real rot
run "$chaos" real disk-full
run "$chaos" real older
run "$chaos" real clocks
run "$chaos" real reads --pauses 200
run "$chaos" real canary
run "$chaos" real fence --rounds 50
run "$chaos" real abuse
run "$chaos" real away --log-mib 2048 --disk-mib 12288
run "$chaos" real away --replace --log-mib 2048 --disk-mib 12288
run chaos/bench/figures/run latencies plaintext nodes failover rooms backup gate
printf '\n%s failed\n' "$failed"
[ "$failed" = 0 ]
