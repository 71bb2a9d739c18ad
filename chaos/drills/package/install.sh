# shellcheck shell=bash disable=SC2154
# Follows docs/operating/install.md on the clean hosts of `run`, which sources this file, through their real sshd.

say "install: the package, and a key for ssh"
mkdir -p "$work/desk/bin"
cd "$work/desk" || exit
export XDG_CONFIG_HOME=$PWD/config XDG_DATA_HOME=$PWD/data SEEN_STEPS=$PWD/steps
ssh-keygen -q -t ed25519 -N '' -f key
printf '%s\n' "IdentityFile $PWD/key" "UserKnownHostsFile $PWD/known" 'StrictHostKeyChecking accept-new' \
  'RemoteCommand tmux new -A' 'RequestTTY force' >ssh.conf
for host in "${hosts[@]}"; do
  on "$host" apt-get install --yes --quiet --option Dpkg::Use-Pty=0 /packages/new.deb >"$work/$host.log" 2>&1 ||
    fail "install on $host"
  on "$host" 'mkdir -p /root/.ssh && cat >/root/.ssh/authorized_keys' <key.pub
done
cp "$work/cluster.toml" .
# Two nodes keep their data outside the package's directory, one of them on a disk of its own.
sed -i '/^name = "n2"/a data_dir = "/srv/unibus"' cluster.toml
echo 'data_dir = "/home/unibus"' >>cluster.toml
on "$last" 'mkdir /disk /home/unibus && echo "/disk /home/unibus none bind,nofail" >>/etc/fstab && systemctl daemon-reload'
on "$last" systemctl start home-unibus.mount

say "install: killed after each step, and repeated"
# `unibus-node` would prefer a unibusctl beside it to the wrapper.
mkdir alone
cp "$bin/unibus-node" alone/
interrupt=$checkout/chaos/lib/hosts/interrupt
printf '#!/bin/sh\nexec %s %s "$@"\n' "$interrupt" "$real_ssh -F $PWD/ssh.conf" >bin/ssh
printf '#!/bin/sh\nexec %s %s "$@"\n' "$interrupt" "$bin/unibusctl" >bin/unibusctl
chmod +x bin/*
until PATH=$PWD/bin:$PATH alone/unibus-node install cluster.toml --admin alice; do
  [ $? = 137 ] || fail "the installation has failed"
done
echo "it was killed $(wc -l <steps) times"

printf '#!/bin/sh\nexec %s "$@"\n' "$real_ssh -F $PWD/ssh.conf" >bin/ssh
rm bin/unibusctl
PATH=$PWD/bin:$PATH
needs_nothing() { unibusctl status --json | grep -F '"items":[]' | grep -qF '"ok":true'; }

say "install: a service's first encrypted message"
unibusctl service new billing --new-room jobs.invoices
UNIBUS_CREDENTIALS_FILE=billing.credentials unibusctl pub jobs.invoices 'invoice 4711'
unibusctl sub jobs.invoices --from earliest --until-end | grep 'invoice 4711' || fail "the message is not there"
needs_nothing || fail "something needs attention: $(unibusctl status)"
for host in "${hosts[@]}"; do
  on "$host" 'unibus-node probe readyz && systemctl is-enabled unibus-node && test ! -e /run/unibus-first-start' ||
    fail "the node on $host is not installed for good"
done

say "install: a new setting, and a host that is rebuilt"
printf '[limits]\nuser_connections = 600\n' >>cluster.toml
on "${hosts[1]}" 'apt-get purge --yes unibus && apt-get install --yes /packages/new.deb' >"$work/rebuilt.log" 2>&1
unibus-node install cluster.toml
for node in n1 n2 n3; do
  unibusctl config effective --node $node | grep -E 'user_connections\s+600' || fail "$node lacks the setting"
done

say "install: a bad setting, and its correction"
pids() { for host in "$@"; do on "$host" systemctl show --value --property MainPID unibus-node; done; }
running=$(pids "${hosts[@]:1}")
{ cat cluster.toml && printf '[store]\ndisk_low_bytes = "900 TiB"\n'; } >bad.toml
unibus-node install bad.toml >"$work/bad.log" 2>&1 &
installing=$!
until_ok 90 "install does not say why it waits" grep '^n1 (.*takes no new messages' "$work/bad.log"
kill "$installing"
[ "$(pids "${hosts[@]:1}")" = "$running" ] || fail "the bad setting has spread"
timeout 120 unibus-node install cluster.toml || fail "the corrected setting does not mend the node"

say "install: a node waits for its disk, and heals on a blank one"
on "$last" 'systemctl stop unibus-node home-unibus.mount && mv /disk /dead-disk && touch /disk'
if on "$last" systemctl start unibus-node; then fail "the node has started without its disk"; fi
[ -z "$(on "$last" ls /home/unibus)" ] || fail "the node has written below the mount point"
on "$last" 'rm /disk && mkdir -m 755 /disk /disk/lost+found && systemctl start unibus-node'
until_ok 90 "the node does not heal by itself" on "$last" unibus-node probe readyz
on "$last" test -d /disk/wal || fail "the data is not on the new disk"
on "${hosts[1]}" 'systemctl stop unibus-node && rm -r /srv/unibus && mkdir -m 755 /srv/unibus /srv/unibus/lost+found'
timeout 120 unibus-node install cluster.toml || fail "install does not set up a blank disk"
for node in n2 n3; do
  unibusctl --node $node sub jobs.invoices --from earliest --until-end | grep 'invoice 4711' || fail "$node lacks the message"
done

say "install: an upgrade of the package finds the bundle"
on "$last" 'apt-get install --reinstall --yes --quiet /packages/new.deb' >"$work/upgrade.log" 2>&1
grep 'unibusctl node drain n3' "$work/upgrade.log" || fail "the package does not know its node"

say "install: all disks are lost, and restored"
unibusctl backup create backups/
for host in "${hosts[@]}"; do on "$host" 'systemctl stop unibus-node && rm -rf /var/lib/unibus /srv/unibus /home/unibus/*'; done
mv plan lost-plan
unibus-node restore backups/ --hosts cluster.toml --ca lost-plan/ca
unibus-node install cluster.toml --yes
unibusctl sub jobs.invoices --from earliest --until-end | grep 'invoice 4711' || fail "the message is not restored"
needs_nothing || fail "something needs attention: $(unibusctl status)"
