# shellcheck shell=bash
# Keeps installed tools and caches in target/tools between runs. The script sets $root to the repository's root.

tools=$(realpath -m "${CARGO_TARGET_DIR:-${root:?}/target}/tools")

# install_once NAME KEY COMMAND...: runs the command in the emptied folder $tools/NAME, unless it has succeeded there
# with the same key. The key must cover everything else that the result depends on.
install_once() {
  local folder=$tools/$1 stamp
  # Installed programs may contain their own path.
  stamp=$(printf '%s\n' "$folder" "${@:2}" | sha256sum)
  mkdir -p "$tools"
  (
    flock 9
    [ "$(cat "$folder/.installed" 2>/dev/null)" != "$stamp" ] || exit 0
    rm -rf "$folder" && mkdir "$folder" && cd "$folder" && "${@:3}" 9>&- && echo "$stamp" >.installed
  ) 9>"$folder.lock"
}

# python_tools NAME PYTHON ARGUMENT...: makes $tools/NAME a virtual environment with what `pip install ARGUMENT...`
# installs. Files of requirements need absolute paths.
python_tools() {
  local key argument
  key=$("$2" -c 'import os, sys; print(os.path.realpath(sys.executable), sys.version)') || return
  for argument in "${@:3}"; do
    if [[ $argument = /* ]]; then key+=$(<"$argument"); fi
  done
  install_once "$1" "$key" new_venv "${@:2}"
}

new_venv() { "$1" -m venv . && bin/pip install --quiet --no-compile --disable-pip-version-check "${@:2}"; }

# node_tools NAME FOLDER: copies what `npm ci --ignore-scripts` installs for the lock file in FOLDER to its node_modules.
node_tools() {
  local folder key
  folder=$(realpath "$2")
  key=$(node --version && cat "$folder"/package{,-lock}.json) || return
  # The folder is often a temporary one, so it stays out of the command, which is part of the stamp.
  manifests=$folder install_once "$1" "$key" new_modules && cp -a "$tools/$1/node_modules" "$folder"
}

new_modules() {
  cp "${manifests:?}"/package{,-lock}.json . &&
    npm ci --ignore-scripts --no-audit --no-fund --no-update-notifier --prefer-offline --loglevel=error
}
