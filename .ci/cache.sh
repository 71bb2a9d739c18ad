# shellcheck shell=bash
# Keeps one checkout with its build between runs of the gate. For `.ci/run`, which sources it in the repository's root.
#
# Cargo trusts the times of files, and tests embed their path, so two checkouts cannot share a target directory. Git
# touches only the files that differ between two commits, so Cargo reuses the rest of this checkout's build.

cache=${XDG_CACHE_HOME:-${HOME:-}/.cache}/unibus
kept=$cache/checkout
# About three times the size of one build. Cargo never deletes what older versions of the dependencies have left.
cache_gib_max=24

# Prints why the kept checkout cannot stand for this one, or nothing if it can.
reason_to_stay() {
  if [ -n "${CARGO_TARGET_DIR:-}" ]; then
    echo 'CARGO_TARGET_DIR is set'
  elif [ "$(git rev-parse --show-toplevel 2>/dev/null)" != "$(pwd -P)" ]; then
    echo 'this folder is no git checkout'
  elif [ -n "$(git status --porcelain --untracked-files=normal)" ]; then
    echo 'there are uncommitted changes'
  elif ! command -v flock >/dev/null; then
    echo 'flock is not installed'
  elif ! mkdir -p "$cache" 2>/dev/null || ! touch "$cache/lock" 2>/dev/null; then
    echo "$cache cannot be written"
  fi
}

# Deletes the kept checkout if other compilers have built it, or if it has grown too large.
drop_outdated() {
  local compilers
  compilers=$(rustc -vV && cc --version)
  if [ "$compilers" != "$(cat "$cache/compilers" 2>/dev/null)" ] ||
    [ "$(du -sk "$cache" | cut -f 1)" -gt $((cache_gib_max << 20)) ]; then
    rm -rf "$kept"
  fi
  echo "$compilers" >"$cache/compilers"
}

# Makes the kept checkout equal to a fresh clone of this commit, except for its build.
update_kept() {
  git init --quiet "$kept" &&
    git -C "$kept" fetch --quiet --no-tags --update-shallow "$PWD" HEAD &&
    git -C "$kept" checkout --quiet --force --detach FETCH_HEAD &&
    git -C "$kept" clean --quiet -ffdx -e /target || return

  # Tests expect this folder, and Cargo creates it only when it compiles a test.
  rm -rf "$kept/target/tmp"
  mkdir -p "$kept/target/tmp" || return

  # A script must not find a program that this commit no longer builds. Cargo links the others in again, from files
  # whose names end in a hash.
  find "$kept/target/debug" "$kept/target/debug/examples" -maxdepth 1 -type f -perm -u+x \
    ! -name '*-????????????????' -delete 2>/dev/null || true
}

# continue_in_cache ARGUMENT...: runs the gate in the kept checkout, and exits with its status. Returns if the gate has
# to run in place.
continue_in_cache() {
  local reason status=0
  [ ! . -ef "$kept" ] || return 0
  reason=$(reason_to_stay)
  if [ -n "$reason" ]; then
    echo "-- running in place, because $reason"
    return
  fi

  exec 8>"$cache/lock"
  flock --nonblock 8 || { echo "-- waiting for another run in $kept" && flock 8; }
  drop_outdated
  # A run that was killed may have left the checkout locked or damaged.
  if ! update_kept && ! { rm -rf "$kept" && update_kept; }; then
    echo "-- running in place, because $kept cannot be updated"
    exec 8>&-
    return
  fi

  echo "-- running in $kept"
  # A process that outlives the gate must not inherit the lock.
  bash "$kept/.ci/run" "$@" 8>&- || status=$?
  exit "$status"
}
