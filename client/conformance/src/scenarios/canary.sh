#!/usr/bin/env bash
# The front ends' part of the scenario `canary`: writes the texts `secret-WRITER-FIELD` into encrypted rooms, and then
# makes a backup and a support bundle. Runs in the admin's home directory.
set -Eeuo pipefail
trap 'echo "canary.sh failed in line $LINENO" >&2' ERR
trap 'jobs -p | xargs -r kill || true' EXIT
umask 077

room=canary.front-ends
unibusctl room create canary.control --plaintext
unibusctl pub canary.control text-of-a-plaintext-room
unibusctl room create $room
unibusctl room create canary.moved

through_cli() {
  local headers=(-H note:secret-cli-header -H order:secret-cli-order)
  unibusctl consumer put $room cli --key order --deliveries-max 1
  unibusctl pub $room secret-cli-body --id secret-cli-id "${headers[@]}"
  # The reason of this failure quotes what the command has written to the retry file.
  # shellcheck disable=SC2016
  unibusctl consume $room cli --count 1 -- \
    sh -c 'test "$UNIBUS_ID" = secret-cli-id && echo secret-cli-reason >"$UNIBUS_RETRY_FILE"; exit 1' || true
  [[ $(unibusctl consumer dead list $room cli) == *secret-cli-reason* ]]
  unibusctl consumer dead move $room cli --to canary.moved

  printf 'secret-cli-body\n%.0s' {1..100} | unibusctl pub $room --lines --id secret-cli-id-lines "${headers[@]}"
  unibusctl pub $room secret-cli-body --id secret-cli-id-delayed --in 1h "${headers[@]}"
  echo secret-cli-body >secret-cli-file
  unibusctl blob put $room secret-cli-file --id secret-cli-id-file
  unibusctl kv put $room cli secret-cli-value
  unibusctl schedule put $room cli secret-cli-body --every 1h "${headers[@]}"
}

through_gate() {
  local token address
  echo secret-of-the-hook-0123456789 >hook.secret
  cat >gate.toml <<TOML
listen = "127.0.0.1:0"
[[hook]]
name = "canary"
kind = "token"
room = "$room"
secret_file = "hook.secret"
TOML
  token=$(unibusctl gate token canary --publish $room --subscribe $room --write-keys $room --schedules $room)
  mkfifo gate.address
  unibusctl gate --config gate.toml >gate.address &
  read -r address <gate.address

  call() { curl -fsS --noproxy '*' -H "Authorization: Bearer $token" -X "$1" "$address$2" "${@:3}"; }
  local message=(-H 'Message-Note: secret-gate-header' -H 'Message-Order: secret-gate-order' -d secret-gate-body)
  call POST /rooms/$room -H 'Idempotency-Key: secret-gate-id' "${message[@]}"
  [[ $(call GET "/rooms/$room?last=1") == *'"id":"gate/canary/secret-gate-id"'* ]]
  call PUT /rooms/$room/files/secret-gate-file -H 'Idempotency-Key: secret-gate-id-file' "${message[@]}"
  call PUT "/rooms/$room/schedules/gate?every=1h" -H 'Idempotency-Key: secret-gate-id-schedule' "${message[@]}"
  call PUT /rooms/$room/keys/gate -d secret-gate-value
  token=$(<hook.secret)
  call POST /hooks/canary -H 'Idempotency-Key: secret-gate-id-hook' -H 'X-GitHub-Event: secret-gate-header' -d secret-gate-body
}

through_mcp() {
  mkdir shared
  echo secret-mcp-body >shared/secret-mcp-file
  coproc unibusctl mcp --files shared --write-keys $room --schedules $room

  tool() {
    local answer
    printf '{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{"name":"%s","arguments":{%s}}}\n' "$1" "$2" >&"${COPROC[1]}"
    read -r answer <&"${COPROC[0]}"
    [[ $answer == *'"isError":false'* ]] || { echo "$answer" >&2 && false; }
  }
  tool send '"to":"'$room'","text":"secret-mcp-body","thread":"secret-mcp-header","key":"secret-mcp-id"'
  tool files '"room":"'$room'","send":"secret-mcp-file"'
  tool put_key '"room":"'$room'","name":"mcp","text":"secret-mcp-value"'
  tool schedule '"room":"'$room'","name":"mcp","text":"secret-mcp-body","in_seconds":3600'
}

# The other functions of the C library are those that the Python and TypeScript drivers use.
through_c() {
  cc -x c - -I. -L"$BIN" -Wl,-rpath,"$BIN" -lunibus -o publish <<C
#include <string.h>
#include "unibus.h"
int main(void) {
  char *error;
  unibus_client *client = unibus_open_from_env(&error);
  return !client || !strstr(unibus_publish(client, "$room", (const uint8_t *)"secret-c-body", 13), "\"sequence\"");
}
C
  ./publish
}

through_cli
through_gate
through_mcp
through_c

unibusctl backup create canary-backup
logs=()
for log in ../dev/n*/log; do logs+=(--log "$log"); done
unibusctl support-bundle support.tar.gz --lines 100000 "${logs[@]}"
mkdir canary-support
tar -xzf support.tar.gz -C canary-support
