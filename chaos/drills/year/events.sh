# shellcheck shell=bash disable=SC2154
# The events of the drill. Each function `event_NAME` causes one, plays its block of the page, does the steps that the
# page gives in prose, and checks the outcome. `check_NAME` must also hold after a restore to a backup from before
# that event.

# back_up NAME: takes the daily backup, and keeps a copy of it under that name, with the state of the audit.
back_up() {
  local saved=$work/saved/$1
  mkdir -p "$saved"
  # The backup must also hold jobs that are not finished.
  kill -STOP "${program_pid[billing]}"
  await_new_orders
  cp "$work"/{ledger,finished} "$saved"
  play 'Every day'
  kill -CONT "${program_pid[billing]}"
  cp -a backups "$saved"
}

# go_back_after COMMAND...: runs a destructive command, and leaves the backup $backup as the newest. Only the orders
# that were acknowledged between the start of that backup and the end of the command may be lost.
go_back_after() {
  local saved=$work/saved/$backup
  put_version lost
  await_new_orders
  "$@"
  # The shop places one order at a time, so the ledger is complete once an order has failed.
  truncate -s 0 "$work/shop.log"
  until_ok 60 'the shop does not notice the loss' grep '^order-' "$work/shop.log"

  tail -n "+$(($(wc -l <"$saved/ledger") + 1))" "$work/ledger" >>"$work/may-be-lost"
  cp "$saved/finished" "$work"
  rm -r backups
  cp -a "$saved/backups" .
}

event_colleague() {
  as_person bob pub team.reports waiting

  play 'A colleague leaves'

  check_colleague
  [ "$(as_person carol consume team.reports reports --until-empty --lines)" = waiting ] ||
    fail "Carol does not get exactly Bob's waiting job"
  as_person carol room member add team.reports alice
}

check_colleague() {
  is_refused revoked as_person bob room list || fail 'Bob still has access'
  as_person carol room member list team.reports | tee "$work/members"
  grep -qP '^carol\tadmin' "$work/members" || fail "Carol lacks Bob's role"
  expect_none 'Bob is still a member' grep -w bob <(cut -f 1 "$work/members")
}

event_laptop() {
  mkdir "$work/thief"
  mv alice.* "$work/alice" "$work/thief"

  play "An admin's laptop is lost"

  as_person thief profile add alice --identity "$work/thief/alice.identity" --ca alice.ca.crt --node "${address[n1]}:7400"
  local room
  for room in invoices receipts config; do unibusctl room member add shop.$room carol; done
  check_laptop
}

check_laptop() {
  local room
  is_refused 'another key' as_person thief room list || fail 'the lost laptop still has access'
  for room in invoices receipts config; do
    unibusctl room member list shop.$room | tee "$work/members"
    grep -qP '^alice\tadmin' "$work/members" || fail "Alice is no admin of shop.$room"
    grep -qP '^carol\tmember' "$work/members" || fail "Carol is no member of shop.$room"
  done
}

event_leak() {
  cp billing.credentials "$work/leaked"

  play 'A bundle leaks'

  await_new_orders
  deploy billing
  check_leak
}

check_leak() {
  is_refused revoked with_bundle "$work/leaked" room list || fail 'the leaked bundle still works'
  # Repeats a result as after a lost acknowledgement. The audit finds it twice if the new secret has ids of its own.
  with_bundle billing.credentials pub shop.invoices "$(tail -n 1 "$work/finished")" --id "$(tail -n 1 "$work/finished")"
}

event_service() {
  play 'A new service needs the configuration'
  grep -qx db1.internal "$work/output" || fail 'the new service does not read the configuration'
}

check_service() {
  [ "$(with_bundle search.credentials kv get shop.config DB_HOST)" = db1.internal ] ||
    fail 'the new service does not read the configuration'
}

event_move() {
  local host person
  for host in 1 2 3; do add_address n$host 10.0.1.$host; done
  write_cluster_toml
  play 'The hosts move'
  for host in 1 2 3; do remove_address n$host 10.0.0.$host; done

  audit
  deploy "${programs[@]}"
  for person in bob carol; do
    as_person $person profile add $person --identity $person.identity --ca alice.ca.crt --node "${address[n1]}:7400"
  done
}

event_disk() {
  lose_disks n3
  await_new_orders
  play 'A disk dies'
}

event_certificates() {
  expire_certificates_in 3600
  until_ok 60 'status does not warn of the expiry' attention_is 'any(.kind == "certificate")'
  play 'The certificates expire'
  audit

  # A node loads only valid certificates.
  expire_certificates_in 40
  until_ok 60 'expired certificates are accepted' is_refused expired unibusctl room list --timeout 5s
  play 'The certificates expire'
}

event_authority() {
  served_certificates >"$work/leaked-certificates"
  cp web.credentials "$work/outdated"

  play 'The authority is replaced' 1
  deploy "${programs[@]}"
  play 'The authority is replaced' 2
  audit
  deploy "${programs[@]}"

  expect_none 'nodes still use leaked certificates' grep -xFf "$work/leaked-certificates" <(served_certificates)
  is_refused certificate with_bundle "$work/outdated" room list --timeout 5s || fail 'a node still uses the old authority'
  with_bundle plan/recovery.credentials room list
}

# The copy's schedules get another author, so the command exits with 3.
extract_room() {
  try 'A room is removed by mistake' || grep -q 'is ready for use, but lacks' "$work/output" || fail 'the extract has failed'
}

event_room() {
  go_back_after unibusctl room remove shop.orders --yes
  if [ "$backup" = laptop ]; then
    is_refused 'UNIBUS_CREDENTIALS_FILE=' try 'A room is removed by mistake' || fail 'the spare admin is not named'
    UNIBUS_CREDENTIALS_FILE=plan/recovery.credentials extract_room
    with_bundle plan/recovery.credentials room member add shop.orders alice --role admin
  else
    extract_room
  fi

  # Only an event after the backup that ends a key may cost schedules.
  local left_out schedule
  left_out=$(sed -n 's/.*whose author has lost access: //p' "$work/output")
  [[ -z $left_out || $backup =~ ^(colleague|laptop|leak)$ ]] || fail "schedules were left out: $left_out"
  for schedule in ${left_out//,/}; do unibusctl schedule put shop.orders "$schedule" "$schedule-" --every 5s; done
  deploy billing
}

# A worker of a single room ends with that room, and a supervisor starts it again.
check_room() {
  until_ok 90 'the worker does not notice that its room is gone' has_ended billing
  deploy billing
}

event_restore() {
  go_back_after lose_disks "${!address[@]}"

  play 'All hosts are lost'

  [ "$(grep -c 'to continue' "$work/output")" = 1 ] || fail 'the restore does not ask exactly once'
  rm -r lost-plan
  if declare -F "check_$backup" >/dev/null; then "check_$backup"; fi
}
