# shellcheck shell=bash disable=SC2154
# The team and the programs of the drill, and the audit of their work.
#
#   shop.py and three schedules -> shop.orders -> billing.go -> shop.invoices -> shop.py -> shop.receipts
#
# A job has the same name in all three rooms. The programs `config` and `orders` are `kv run` on shop.config and
# shop.orders. Nothing restarts a program unless the page says so.

programs=(billing shop config orders)
declare -A program_pid

# as_person NAME ARGUMENT...: runs unibusctl on that person's laptop.
as_person() { XDG_CONFIG_HOME=$work/$1/config XDG_DATA_HOME=$work/$1/data unibusctl "${@:2}"; }

# with_bundle FILE ARGUMENT...
with_bundle() { UNIBUS_CREDENTIALS_FILE=$1 unibusctl "${@:2}"; }

create_team() {
  local person room
  for person in bob carol; do
    unibusctl identity new $person
    unibusctl user add $person --key $person.pub
    as_person $person profile add $person --identity $person.identity --ca alice.ca.crt --node 10.0.0.1:7400
  done

  as_person bob room create team.reports
  as_person bob consumer put team.reports reports
  as_person bob pub team.reports finished
  as_person bob consume team.reports reports --count 1 --lines

  for room in orders invoices receipts config; do unibusctl room create shop.$room; done
  unibusctl room member add shop.orders bob
  unibusctl service new billing --keeper billing.keeper --room shop.orders --room shop.invoices
  unibusctl service new shop --room shop.orders --room shop.invoices --room shop.receipts
  unibusctl service new web --room shop.config:reader --room shop.orders:reader

  unibusctl kv put shop.config DB_HOST db1.internal
  put_version first
  unibusctl schedule put shop.orders alice alice- --every 5s
  as_person bob schedule put shop.orders bob bob- --every 5s
  with_bundle billing.credentials schedule put shop.orders billing billing- --every 5s
  touch "$work"/{ledger,may-be-lost,finished}
}

put_version() {
  unibusctl kv put shop.config VERSION "$1"
  unibusctl kv put shop.orders VERSION "$1"
}

# deploy PROGRAM...: starts or restarts each with its current bundle.
deploy() {
  local program service command
  for program in "$@"; do
    if kill "${program_pid[$program]-}" 2>/dev/null; then until_ok 30 "$program ignores SIGTERM" has_ended "$program"; fi
    service=$program
    case $program in
      billing) command=("$work/billing") ;;
      shop) command=(python3 -B "$root/chaos/drills/year/shop.py" "$work/ledger") ;;
      *)
        service=web
        command=(unibusctl kv run "shop.$program" --restart -- sh -c 'printenv VERSION || echo unset; exec sleep infinity')
        ;;
    esac
    UNIBUS_CREDENTIALS=$(cat "$service.credentials") "${command[@]}" >>"$work/$program.out" 2>>"$work/$program.log" &
    program_pid[$program]=$!
  done
}

has_ended() { ! kill -0 "${program_pid[$1]}" 2>/dev/null; }

has_lines() { [ "$(wc -l <"$1")" -ge "$2" ]; }

await_new_orders() { until_ok 30 'the shop places no orders' has_lines "$work/ledger" $(($(wc -l <"$work/ledger") + 3)); }

# has_fired SCHEDULE TIME_MS: billing has been given an occurrence that was due after that time.
has_fired() { awk -F - -v name="$1" -v time="$2" '$1 == name && $2 > time { found = 1 } END { exit !found }' "$work/billing.out"; }

# Writes the names of the jobs in shop.$1 to $work/$1. An unreadable message is an error.
read_room() {
  unibusctl sub "shop.$1" --from earliest --until-end --json |
    jq -c 'select(.schema != "unibus.cli.v1.roster_event")' >"$work/$1.json"
  jq -sr '.[] | (.body // error("unreadable: \(.)") | @base64d) + (.headers | from_entries)["unibus-due"]' \
    "$work/$1.json" >"$work/$1"
}

# The only consumer of shop.$1 has finished all that `read_room` has read.
is_consumed() {
  unibusctl consumer list "shop.$1" --all --json |
    jq -e --argjson last "$(tail -n 1 "$work/$1.json" | jq .sequence)" \
      '.consumers | debug | length == 1 and all(.acked_to >= $last and .dead + .missed + .set_aside == 0)'
}

# attention_is JQ_CONDITION
attention_is() { unibusctl status --json | jq -e ".attention.items | debug | $1"; }

# expect_none COMPLAINT COMMAND...: the command, which has the exit codes of grep, prints nothing.
expect_none() {
  local found
  found=$("${@:2}") || [ $? = 1 ]
  [ -z "$found" ] || fail "$1: $found"
}

# Checks that all programs still work, and accounts for every job since the start.
audit() {
  local now program schedule room
  now=$(date +%s%3N)
  put_version "$now" >/dev/null
  await_new_orders
  for program in "${programs[@]}"; do
    if has_ended "$program"; then fail "the program $program has ended"; fi
  done
  for schedule in alice bob billing; do
    until_ok 30 "no firing of $schedule's schedule reaches the worker" has_fired $schedule "$now"
  done
  for program in config orders; do
    until_ok 30 "kv run misses a change in shop.$program" grep -x "$now" "$work/$program.out"
    expect_none "kv run on shop.$program started its command without the keys" grep -x unset "$work/$program.out"
  done

  grep -vxFf "$work/may-be-lost" "$work/ledger" >"$work/acknowledged"
  for room in orders invoices; do
    read_room $room
    until_ok 60 "jobs are stranded in shop.$room" is_consumed $room
  done
  read_room receipts
  expect_none 'acknowledged orders are lost' grep -vxFf "$work/orders" "$work/acknowledged" "$work/finished"
  expect_none 'orders have no invoice' grep -vxFf "$work/invoices" "$work/orders"
  expect_none 'invoices have no receipt' grep -vxFf "$work/receipts" "$work/invoices"
  for room in orders invoices receipts; do
    expect_none "stored twice in shop.$room" uniq -d <(sort "$work/$room")
  done

  # Message ids would hide a consumer that starts again from the beginning.
  expect_none 'jobs that were finished before the event ran again' grep -xFf "$work/finished" "$work"/{billing,shop}.out
  cp "$work/orders" "$work/finished"
  truncate -s 0 "$work"/{billing,shop}.out

  unibusctl status --wait --timeout 60s >/dev/null
  until_ok 60 'something needs attention' attention_is '. == []'
  say "$(wc -l <"$work/orders") jobs have one invoice and one receipt each"
}
