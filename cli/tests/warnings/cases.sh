#!/usr/bin/env bash
# Provokes every warning of unibusctl. mod.rs runs each case as `cases.sh CASE`, and judges what it has recorded.
#
# A case is a function, whose name says what its home has:
#   shared_*    a node that all such cases use, one after another. Rooms and users need names that begin with $room.
#   alone_*     a node of its own.
#   stopped_*   the profile of a node that has stopped.
#   restored_*  a node that was restored from the backup that `before_restore` has written.
#
# To run some cases only: WARNING_CASES='shared_values alone_root' cargo test --workspace --test programs warnings::
#
# shellcheck disable=SC2016,SC2034,SC2317,SC2329 # Commands are given as text, and evaluated once for each mode.
set -eu
name=$1
room=${name//_/}
mkdir -p "$HOME/$name/records"
cd "$HOME/$name"
exec >log 2>&1
trap 'echo "failed at line $LINENO: $BASH_COMMAND"' ERR
trap 'kill $(jobs -p) 2>/dev/null || true' EXIT
set -E

# The modes in which a command runs. `answer` is for requests to the gate and the MCP server.
modes='text json'
# The words before `unibusctl` in the command under test.
launcher=(env)
records=0

# warns CODES COMMAND [SETUP]: expects these warnings, none of which is about the input, in each mode. SETUP runs before
# each mode. The mode `json` is strict too, which must make no difference.
warns() {
  for mode in $modes; do
    eval "${3:-}"
    strict=$([ "$mode" = text ] && echo 0 || echo 1)
    record "$1" "$2" ''
  done
}

# refusable CODE STATE COMMAND: expects that strict mode refuses COMMAND, and that each other mode warns. STATE prints
# what COMMAND changes.
refusable() {
  for mode in refused $modes; do
    strict=$([ "$mode" = refused ] && echo 1 || echo 0)
    record "$1" "$3" "$2"
  done
}

record() {
  code=$1
  records=$((records + 1))
  folder=$PWD/records/$records
  mkdir "$folder"
  printf %s "$code" >"$folder/codes"
  printf %s "$mode" >"$folder/mode"
  printf %s "$2" >"$folder/command"
  local status=0
  eval "$3" >"$folder/before"
  (eval "$2") >"$folder/out" 2>"$folder/err" || status=$?
  printf %s "$status" >"$folder/exit"
  eval "$3" >"$folder/after"
}

# Prints the option of unibusctl for the current mode.
option() { [ "$mode" = text ] || echo --json; }

# Runs the command under test.
# shellcheck disable=SC2046 # The option may be missing.
u() { UNIBUS_STRICT=$strict "${launcher[@]}" unibusctl $(option) "$@"; }

# Like `u`, for a command that does not end by itself.
until_warned() {
  # shellcheck disable=SC2046
  UNIBUS_STRICT=$strict unibusctl $(option) "$@" &
  local pid=$!
  eventually 'grep -q "$code" "$folder/err" || ! kill -0 $pid' || true
  kill -KILL $pid
  wait $pid
}

# Runs a command of the set-up.
q() { unibusctl --yes "$@"; }

# as SERVICE COMMAND...: runs `u`, `q` or `until_warned` with the credentials of a service.
as() { UNIBUS_CREDENTIALS_FILE=$PWD/$1.credentials "${@:2}"; }

# Waits for up to half a minute until a condition holds.
eventually() {
  local deadline=$((SECONDS + 30))
  until eval "$1"; do
    [ $SECONDS -lt $deadline ] || return 1
    sleep 0.05
  done
}

# Prints a text field of the JSON on standard input.
field() { grep -om1 "\"$1\":\"[^\"]*" | head -n 1 | cut -d '"' -f 4; }

# Adds a user with a profile of the same name.
add_user() {
  q identity new "$1"
  q user add "$1" --key "$1.pub"
  address=$(q profile show dev --json | grep -om1 '127\.[0-9.:]*' | head -n 1)
  q profile add "$1" --identity "$1.identity" --ca "$HOME/dev/n1/client-ca.crt" --node "$address"
}

messages() { q sub "$room" --from earliest --until-end --lines; }

# Starts an ordinary gate and a strict one.
start_gates() {
  echo 'listen = "127.0.0.1:0"' >gate.toml
  token=$(q gate token all --publish '>' --subscribe '>' --write-keys '>' --schedules '>')
  for strict in 0 1; do
    UNIBUS_STRICT=$strict unibusctl gate >"gate$strict.url" &
    eventually '[ -s "gate$strict.url" ]'
  done
}

# gate METHOD PATH [OPTIONS OF CURL]: prints the answer. The exit code is 2 after the status 400.
gate() {
  local status
  status=$(curl -s --noproxy '*' -o answer -w '%{http_code}' -X "$1" -H "Authorization: Bearer $token" "${@:3}" \
    "$(cat "gate$strict.url")$2")
  cat answer
  [ "$status" != 400 ] || return 2
}

# mcp TOOL ARGUMENTS [OPTIONS]: prints the answer. The exit code is 2 if it is an error.
mcp() {
  : >answer
  {
    printf '{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{"name":"%s","arguments":%s}}\n' "$1" "$2"
    eventually '[ -s answer ]'
  } | UNIBUS_STRICT=$strict unibusctl mcp "${@:3}" >answer
  cat answer
  ! grep -q '"isError":true' answer || return 2
}

# Puts a schedule from a machine whose Tokyo is eight hours ahead, in version 1 of RFC 8536.
put_with_old_zone() {
  mkdir -p old/Asia
  { printf TZif; head -c 32 /dev/zero; printf '\0\0\0\1\0\0\0\4\0\0\160\200\0\0OLD\0'; } >old/Asia/Tokyo
  TZDIR=$PWD/old q schedule put "$room" tokyo x --cron '0 9 1 7 *' --zone Asia/Tokyo
}

shared_values() {
  q room create "$room" --plaintext
  q kv put "$room" K s3cret
  keys='q kv list $room --values'
  echo '{"report":"monthly"}' >job.json
  refusable UNTRIMMED_VALUE messages 'echo x | u pub $room'
  refusable UTF16_VALUE "$keys" 'printf "\377\376a\0" | u kv put $room K'
  refusable ASSIGNMENT_AS_KEY "$keys" 'echo "{\"C=D\":\"$mode\"}" | u kv import $room'
  warns EXPIRY_REMOVED 'u kv put $room ban b' 'q kv put $room ban a --ttl 1h'
  refusable STDIN_IGNORED "$keys" 'echo "MODE=$mode" >mode.env; u kv import $room mode.env <job.json'
  refusable STDIN_IGNORED 'q room info $room --json' 'u blob put $room mode.env <job.json'

  # The option does what the variable does, in any place.
  modes='' refusable UNTRIMMED_VALUE "$keys" 'echo x | unibusctl kv put $room K - --strict'
}

shared_passphrase() {
  q identity new "$room"
  printf 'correct horse\nbattery staple\n' >lines
  modes=json refusable STDIN_IGNORED 'cksum <$room.identity' 'u identity seal $room.identity <lines'
}

shared_export() {
  q room create "$room" --plaintext
  q kv put "$room" small/PASSWORD 'pa${ss}word' --ttl 1h
  q kv put "$room" odd/a-b c
  modes=text warns EXPORT_MISREAD 'u kv export $room --prefix small/'
  modes=text warns EXPORT_MISREAD 'u kv export $room --prefix odd/'
  warns LEFT_OUT 'u kv export $room --prefix small/'

  # JSON takes six bytes for each control character, so these values exceed the 16 MiB of an import.
  value=$(head -c 65536 /dev/zero | base64 | tr -d '\n')
  for number in $(seq 43); do
    printf ',"%s":{"base64":"%s"}' "$number" "$value"
  done | sed 's/^,/{/; s/$/}/' | q kv import "$room" --prefix large/
  modes=json warns EXPORT_MISREAD 'u kv export $room --prefix large/ >/dev/null'
}

shared_commands() {
  q room create "$room" --plaintext
  echo x | q kv put "$room" LINE --no-trim
  warns STORED_NEWLINE 'u kv run $room --only LINE -- true'
  echo 'trap "" TERM; sleep 60 &' >stubborn
  warns COMMAND_KILLED 'u lock $room/lock --grace 100ms -- sh stubborn'
}

shared_times() {
  q room create "$room" --plaintext
  schedules='q schedule list $room'
  refusable CRON_AMBIGUOUS "$schedules" 'u schedule put $room $mode x --cron "*/15 0-6 * * *" --zone Europe/Berlin'
  refusable TIME_AMBIGUOUS "$schedules" 'TZ=Europe/Berlin u schedule put $room gap$mode x --at "2099-03-29 02:30"'

  q pub "$room" job
  q consumer put "$room" w --from latest
  modes=json refusable TIME_AMBIGUOUS 'q consumer list $room --json | grep -o "\"backlog\":[0-9]*"' \
    'TZ=Europe/Berlin u consumer reset $room w --to "2020-10-25 02:30"'

  put_with_old_zone
  warns ZONE_RULES_DIFFER 'u schedule list $room'
}

shared_duplicates() {
  # A forward-secret room gets no digests, so nothing can be compared once the first messages are deleted.
  q room create "$room" --forward-secret
  q pub "$room" one --id 1
  start_gates
  key='Idempotency-Key: k'
  strict=0 gate POST "/rooms/$room" -H "$key" -d one
  q room purge "$room" --before latest

  warns DUPLICATE_UNCHECKED 'u pub $room two --id 1'
  modes=answer warns DUPLICATE_UNCHECKED 'gate POST /rooms/$room -H "$key" -d two'
}

shared_consumers() {
  q room create "$room.a.b" --plaintext
  warns NO_MATCHING_ROOM 'u consumer put "$room.none.>" $mode'
  warns FILTERS_OVERLAP 'u consumer remove "$room.>" w' 'q consumer put "$room.>" w; q consumer put "$room.a.>" w'
}

shared_workers() {
  q room create "$room"
  q pub "$room" job
  warns HANDLER_FAILED 'until_warned consume $room failing$mode -- false' \
    'q consumer put $room failing$mode --from earliest --retry 1h'
  warns WORKER_CAPPED 'until_warned consume $room capped$mode --parallel 2 -- true' \
    'q consumer put $room capped$mode --from earliest --unacked-max 1'
  warns JOB_LOST \
    'until_warned consume $room lost$mode -- sh -c "unibusctl consumer reset $room lost$mode --to latest; sleep 60"' \
    'q consumer put $room lost$mode --from earliest --ack-wait 3s'

  q service new "$room" --room "$room"
  warns JOBS_SET_ASIDE 'as $room u consume $room $mode --until-empty' \
    'as $room q consumer put $room $mode --from earliest'

  # This job claims to come from a schedule.
  q pub "$room" forged -H unibus-schedule-proof:x
  warns JOB_UNVERIFIED 'u consume $room forged$mode --until-empty' 'q consumer put $room forged$mode --from earliest'
}

shared_members() {
  for mode in $modes; do
    q room create "$room.$mode" --retain work
    q service new "$room$mode" --room "$room.$mode"
    as "$room$mode" q consumer put "$room.$mode" w
    as "$room$mode" q schedule put "$room.$mode" later x --in 9d
    q pub "$room.$mode" job
    q kv put "$room.$mode" K s3cret
  done
  warns 'JOBS_LEFT SECRETS_KNOWN SCHEDULES_SUSPENDED' 'u room member remove $room.$mode $room$mode'
}

shared_users() {
  add_user "$room"
  q room create "$room"
  q room member add "$room" "$room"
  q identity new "$room" --out new
  q user rekey "$room" --key "new/$room.pub"
  cp "new/$room.identity" .
  warns USER_KEY_CHANGED 'u --profile $room room list'
}

shared_services() {
  q room create "$room" --forward-secret
  warns FORWARD_SECRET_ROOM 'u service new $room --room $room'
  warns KEYS_NOT_SHARED 'u room member share $room $room --all-history'
  warns STEP_FAILED 'u service new $room$mode --out - >/dev/full'

  UNIBUS_KEY_STORE=$PWD/keys as "$room" q whoami
  warns KEY_STORE_RESET 'UNIBUS_KEY_STORE=$PWD/keys as $room u whoami' 'rm -r keys'
  chmod 640 "$room.credentials"
  warns SECRET_EXPOSED 'as $room u room list'
}

shared_machine() {
  q room create "$room"
  start_gates
  # The room stays empty, so the forward only tries to save its position.
  printf 'listen = "127.0.0.1:0"\n[[forward]]\nname = "f"\nroom = "%s"\nurl = "%s"\n' "$room" "$(cat gate0.url)" >forward.toml
  cp -R "$XDG_DATA_HOME" copy
  # A file takes the place of the gate's folder.
  rm -rf copy/unibus/gate
  touch copy/unibus/gate
  warns NOT_SAVED 'XDG_DATA_HOME=$PWD/copy until_warned gate --config forward.toml'

  warns FILE_LIMIT_LOW 'ulimit -n 512; until_warned gate'

  # In a user namespace, any user is root, and the folders of the real root belong to another user.
  mkdir other
  if [ "$(id -u)" = 0 ]; then chown 4242 other; else launcher=(unshare --map-root-user); fi
  warns FOREIGN_HOME 'XDG_DATA_HOME=$PWD/other/data u node list'
}

shared_servers() {
  q room create "$room"
  start_gates
  modes=answer
  schedules='q schedule list $room'
  warns EXPIRY_REMOVED 'gate PUT /rooms/$room/keys/ban -d b' 'q kv put $room ban a --ttl 1h'
  ban=$(printf '{"room":"%s","name":"ban","text":"b"}' "$room")
  warns EXPIRY_REMOVED 'mcp put_key "$ban" --write-keys $room' 'q kv put $room ban a --ttl 1h'
  refusable TIME_PASSED "$schedules; messages" 'gate PUT "/rooms/$room/schedules/late?at=2020-01-01T00:00:00Z" -d x'
  eventually '[ -z "$(q schedule list $room)" ]'
  refusable CRON_AMBIGUOUS "$schedules" 'gate PUT "/rooms/$room/schedules/gate?cron=*/15+0-6+*+*+*&zone=Europe/Berlin" -d x'
  warns ZONE_RULES_DIFFER 'gate PUT "/rooms/$room/schedules/tokyo?cron=0+9+1+7+*&zone=Asia/Tokyo" -d x' \
    put_with_old_zone

  arguments() { printf '{"room":"%s","name":"%s","text":"x","cron":"%s","zone":"%s"}' "$room" "$@"; }
  refusable CRON_AMBIGUOUS "$schedules" 'mcp schedule "$(arguments mcp "*/15 0-6 * * *" Europe/Berlin)" --schedules $room'
  warns ZONE_RULES_DIFFER 'mcp schedule "$(arguments tokyo "0 9 1 7 *" Asia/Tokyo)" --schedules $room' put_with_old_zone
}

alone_unfinished_jobs() {
  q agent new scout
  q room update agent.scout.in --retain-messages 1
  q consumer put agent.scout.in w
  seq 3 | q pub agent.scout.in --lines
  eventually 'q consumer list agent.scout.in --json | grep -q "\"missed\":2"'
  warns JOBS_MISSED 'until_warned consume agent.scout.in w'
  modes=answer warns JOBS_MISSED 'mcp inbox {} --profile scout'

  # The only copy of this job's key is in the key store.
  q room create "$room" --forward-secret
  q pub "$room" secret
  rm -r "$XDG_DATA_HOME/unibus/keys"
  setup='q consumer put $room $mode --from earliest'
  warns MESSAGE_UNREADABLE 'until_warned consume $room $mode' "$setup"

  start_gates
  modes=answer warns MESSAGE_UNREADABLE 'gate POST /rooms/$room/consumers/$mode/fetch' "$setup"
  modes=answer warns JOBS_MISSED 'gate POST /rooms/agent.scout.in/consumers/w/fetch'
}

alone_cluster() {
  q room create "$room" --plaintext
  q identity new gone
  q user add gone --key gone.pub
  key=$(q export | grep -A 1 '^.users.gone' | tail -n 1)
  refusable SETTING_IGNORED 'q export' 'printf "%s\n" "[rooms.$mode]" [users.never] "$key" "revoked = true" | u apply -'
  warns POLICY_VIOLATED 'u policy plaintext forbid'
  q backup create backups
  warns BACKUP_DAMAGED 'u backup create backups' 'for file in backups/files/*; do echo damaged >>"$file"; done'
}

alone_foreign_room() {
  q service new other
  q service new notes
  as other q room create "$room"
  as other q room member add "$room" notes
  warns ROOM_REFUSED 'u service refresh notes.credentials'
}

alone_root() {
  cp -p "$HOME/dev/recovery.credentials" .
  add_user eve
  q --profile eve whoami
  warns KEPT_EXISTING 'u trust init --no-spare-admin'

  as recovery q room create "$room"
  warns LAST_ADMIN 'u trust init --replace'
  q trust init --replace
  warns ROOT_MISMATCH 'u --profile eve whoami'
  warns FORMER_ROOT 'u user reinstate recovery'
}

stopped_outage() {
  warns OUTAGE 'until_warned sub $room'
  warns OUTAGE 'until_warned kv watch $room'
}

before_restore() {
  q room create log --plaintext
  q pub log kept
  q backup create "$HOME/saved"
  q pub log lost
  q sub log --last 1 --until-end --json | field position >"$HOME/lost"
}

restored_reader() {
  seq 3 | q pub log --lines
  warns HISTORY_CUT 'u sub log --from "$(cat "$HOME/lost")" --until-end'
}

"$name"
