# shellcheck shell=bash disable=SC2154
# Builds a release's examples against the packages of any tree, with that tree's conformance driver. The script sets $root and $work.
export CGO_ENABLED=0 PYTHONDONTWRITEBYTECODE=1 PIP_DISABLE_PIP_VERSION_CHECK=1
export npm_config_audit=false npm_config_fund=false npm_config_update_notifier=false npm_config_prefer_offline=true
export npm_config_loglevel=error
unset UNIBUS_LIBRARY PYTHONPATH
released=$work/released
current=$work/current

# unpack COMMIT: fills $released with that commit, and $current with the checkout as it is.
unpack() {
  mkdir "$released"
  git -C "$root" archive "$1" | tar -x -C "$released"
  copy_checkout
}

copy_checkout() {
  mkdir "$current"
  git -C "$root" ls-files -z --cached --others --exclude-standard |
    tar -C "$root" -c --null --ignore-failed-read --warning=no-failed-read -T - | tar -x -C "$current"
}

# launcher PATH COMMAND...
launcher() {
  printf '#!/usr/bin/env bash\nexec%s\n' "$(printf ' %q' "${@:2}")" >"$1"
  chmod +x "$1"
}

# install_LANGUAGE TREE BIN DIR: makes DIR a project with the package of TREE and the library in BIN, and leaves that
# tree's driver as DIR/driver.
install_go() (
  mkdir "$3"
  cd "$3" || exit
  cp -r "$released"/client/go/examples/* "$1/client/go/conformance" .
  go mod init app 2>/dev/null
  go mod edit -replace "unibus=$1/client/go"
  go mod tidy
  go build -o driver ./conformance
)

install_python() {
  python3 -m venv "$3"
  UNIBUS_LIBRARY=$2/libunibus.so "$3/bin/pip" install --quiet "$1/client/python"
  cp "$1/client/python/driver.py" "$3"
  launcher "$3/driver" "$3/bin/python" "$3/driver.py"
}

install_typescript() (
  local package=$released/client/typescript dependencies
  # The release's sources import these of its development dependencies, as far as it has them.
  local pinned='Object.entries(require(process.argv[1]).devDependencies)
    .filter(([name]) => /^(typescript$|@types\/|@opentelemetry\/)/.test(name)).map((pair) => pair.join("@")).join(" ")'
  read -ra dependencies < <(node -p "$pinned" "$package/package.json")
  mkdir "$3"
  cd "$1/client/typescript" || exit
  UNIBUS_LIBRARY=$2/libunibus.so npm pack --pack-destination "$3"
  cd "$3" || exit
  echo '{"type": "module"}' >package.json
  npm install ./unibus-*.tgz "${dependencies[@]}"
  cp -r "$package"/{examples,test} "$1"/client/typescript/{conformance,tsconfig.json} .
  # Of the release's tests, only that of its guide is a program of the manual.
  sed -i 's|"test"|"test/guide.ts"|' tsconfig.json
  node_modules/.bin/tsc
  launcher driver "$(node -p process.execPath)" "$3/build/conformance/driver.js"
)
