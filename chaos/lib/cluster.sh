# shellcheck shell=bash disable=SC2154
# A cluster of `unibus-node dev` for shell scripts, and their time limits. The script sets $bin and $work, and defines
# `fail MESSAGE`. See docs/internals/testing.md.

# The process id of `dev`, and its last line of JSON.
dev=
dev_state=

# dev_start [OPTION...]: starts or resumes the cluster in $work/dev, and returns when it is ready.
dev_start() {
  # No other child inherits the pipes of a coprocess, so the cluster ends with this shell.
  coproc dev_pipes { exec "$bin/unibus-node" dev --json --control --dir "$work/dev" "$@" 2>>"$work/dev.out"; }
  dev=$!
  dev_read 'the cluster is not ready'
}

# dev_do stop|kill|start NODE...: returns when the nodes have ended or are ready. It does not work in a subshell.
dev_do() {
  echo "$*" >&"${dev_pipes[1]}"
  dev_read "$*"
}

dev_read() {
  read -r -t 300 -u "${dev_pipes[0]-}" dev_state || fail "$1: $(tail "$work/dev.out")"
  [[ $dev_state != '{"error"'* ]] || fail "$1: $dev_state"
}

# dev_field KEY [NODE]: prints a field of the cluster, of one node, or of all nodes in a line each.
dev_field() {
  tr '{' '\n' <<<"$dev_state" | grep -F "${2:+\"name\":\"$2\"}" | sed -nE "s/.*\"$1\":(\"([^\"]*)\"|([0-9]+)).*/\2\3/p"
}

# Shuts the cluster down, if it runs.
dev_end() {
  if [ -n "$dev" ] && kill "$dev" 2>/dev/null; then wait "$dev" || true; fi
  dev=
}

# limit SECONDS [GENEROUS]: prints the first limit with JUDGE_SPEED=1, and otherwise one that only a hang exceeds.
limit() {
  if [ -n "${JUDGE_SPEED:-}" ]; then echo "$1"; else echo "${2:-$(($1 + 120))}"; fi
}

# until_ok SECONDS COMPLAINT COMMAND...: waits until the command succeeds, for at most `limit SECONDS`.
until_ok() {
  local deadline=$((SECONDS + $(limit "$1"))) complaint=$2
  shift 2
  until "$@" >"$work/last" 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] || { cat "$work/last" >&2; fail "$complaint"; }
    sleep 0.2
  done
}

# ctl_check [OPTION...]: runs `unibusctl check`, whose thresholds for latency apply only with JUDGE_SPEED=1.
ctl_check() {
  [ -n "${JUDGE_SPEED:-}" ] || set -- "$@" --warn 2m --critical 2m --timeout 2m
  "$bin/unibusctl" check "$@"
}

# free_ports COUNT: prints the first of so many consecutive ports, at most 32, on which nothing listens. They lie below
# the ports of `dev`, and the steps of one `.ci/run` get different ones.
free_ports() {
  local first port
  for first in $(seq 7520 32 9960 | shuf); do
    for ((port = first; port < first + $1; port++)); do
      if grep -qsE "^ *[0-9]+: [0-9A-F]+:$(printf %04X "$port") " /proc/net/{tcp,udp}{,6}; then continue 2; fi
    done
    if [ -z "${CLAIMS:-}" ] || mkdir "$CLAIMS/port-$first" 2>/dev/null; then
      echo "$first"
      return
    fi
  done
  fail "found no $1 free ports from 7520 to 9999"
}
