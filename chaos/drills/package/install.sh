# shellcheck shell=bash disable=SC2154
# Follows docs/operating/install.md on the clean hosts of `run`, which sources this file, through their real sshd.

say "install: the package, and a key for ssh"
mkdir -p "$work/desk/bin"
cd "$work/desk" || exit
export XDG_CONFIG_HOME=$PWD/config XDG_DATA_HOME=$PWD/data SEEN_STEPS=$PWD/steps
ssh-keygen -q -t ed25519 -N '' -f key
printf '%s\n' "IdentityFile $PWD/key" "UserKnownHostsFile $PWD/known" 'StrictHostKeyChecking accept-new' >ssh.conf
for host in "${hosts[@]}"; do
  on "$host" apt-get install --yes --quiet --option Dpkg::Use-Pty=0 /packages/new.deb >"$work/$host.log" 2>&1 ||
    fail "install on $host"
  on "$host" 'mkdir -p /root/.ssh && cat >/root/.ssh/authorized_keys' <key.pub
done
cp "$work/cluster.toml" .
# The last node keeps its data outside the package's directory.
echo 'data_dir = "/srv/unibus"' >>cluster.toml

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

say "install: an upgrade of the package finds the bundle"
on "$last" 'apt-get install --reinstall --yes --quiet /packages/new.deb' >"$work/upgrade.log" 2>&1
grep 'unibusctl node drain n3' "$work/upgrade.log" || fail "the package does not know its node"

say "install: all disks are lost, and restored"
unibusctl backup create backups/
for host in "${hosts[@]}"; do on "$host" 'systemctl stop unibus-node && rm -rf /var/lib/unibus /srv/unibus/*'; done
mv plan lost-plan
unibus-node restore backups/ --hosts cluster.toml --ca lost-plan/ca
unibus-node install cluster.toml --yes
unibusctl sub jobs.invoices --from earliest --until-end | grep 'invoice 4711' || fail "the message is not restored"
needs_nothing || fail "something needs attention: $(unibusctl status)"
