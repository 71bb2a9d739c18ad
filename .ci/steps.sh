# shellcheck shell=bash
# Runs named steps, alone or in lanes side by side, and ends with a table of their results. For `.ci/run` and `.ci/full`.

records=$(mktemp -d)
touch "$records/table" "$records/cpu" "$records/skipped" "$records/failures"
trap summarise EXIT
# Lanes and scripts claim a step or a range of ports by making a directory here.
export CLAIMS=$records/claims
mkdir "$CLAIMS"

# step NAME COMMAND...: runs the command and prints its output in one piece. A failure does not stop later steps, but
# fails the script at its end. A function that is given as the command runs in a subshell, without `set -e`.
step() {
  local name=$1 begun=$SECONDS result=passed log user system
  shift
  log=$(mktemp -p "$records")
  echo "-- started: $name"
  # Outside a subshell, `time` would also count the lanes that end meanwhile.
  (
    TIMEFORMAT='%0U %0S'
    time "$@" >"$log" 2>&1 </dev/null
  ) 2>"$log.cpu" || result=FAILED
  read -r user system < <(tail -n 1 "$log.cpu") || true

  (
    flock 9
    printf '\n== %s\n' "$name"
    cat "$log"
    if [ $result = FAILED ]; then
      printf '\n== End of the failed step "%s"\n' "$name"
      tail -n 20 "$log" | cut -c 1-300
    fi >>"$records/failures"
    if grep -aE '^SKIPPED|\.\.\. ignored' "$log" >>"$records/skipped" && [ $result = passed ]; then
      result='passed, with skips'
    fi
    print_row "$name" $((SECONDS - begun)) $((user + system)) "$result" >>"$records/table"
    echo $((user + system)) >>"$records/cpu"
  ) 9>"$records/lock"
}

# print_row NAME SECONDS CPU_SECONDS [RESULT]
print_row() { printf '%-36s %6d s %6d s of CPU%s\n' "$1" "$2" "$3" "${4:+  $4}"; }

# claim NAME: succeeds only in the first lane that asks.
claim() { mkdir "$CLAIMS/$1" 2>/dev/null; }

# shared_step NAME COMMAND...: like `step`, for a list that several lanes work through. The first free lane runs it.
shared_step() { if claim "$1"; then step "$@"; fi; }

has_failed() { grep -q 'FAILED$' "$records/table"; }

# Ends the script if a step has failed, for steps that the later ones need.
stop_if_failed() { if has_failed; then wait; exit 1; fi; }

summarise() {
  local status=$?
  printf '\n== Summary\n'
  cat "$records/table"
  print_row 'in all' "$SECONDS" "$(awk '{ sum += $1 } END { print sum + 0 }' "$records/cpu")"
  printf '\nSkipped or ignored:\n'
  sort -u "$records/skipped" | grep . || echo nothing
  cat "$records/failures"
  if has_failed; then status=1; fi
  rm -rf "$records"
  exit "$status"
}
