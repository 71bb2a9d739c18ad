# shellcheck shell=bash disable=SC2154
# The hosts of the drill. Each has a network namespace, and a folder in $work/hosts that stands for its disks.
# `unibus-node install` reaches them through the stand-ins of chaos/lib/hosts.

declare -A address
export HOSTS=$work/addresses PATH=$root/chaos/lib/hosts:$PATH

create_network() {
  mount -t tmpfs run /run
  ip link set lo up
  ip link add switch address 02:00:00:00:00:01 up type bridge
  ip address add 10.0.255.1/16 dev switch
  mkdir "$work/hosts" "$HOSTS"
}

# add_host NODE ADDRESS
add_host() {
  mkdir "$work/hosts/$1"
  echo "ip netns exec $1" >"$work/hosts/$1/prefix"
  ln -s "hosts/$1/log" "$work/$1.log"
  ip netns add "$1"
  ip link add "$1" master switch up type veth peer name eth0 netns "$1"
  ip -n "$1" link set lo up
  ip -n "$1" link set eth0 up
  add_address "$1" "$2"
  ip -n "$1" route add 10.0.0.0/16 dev eth0
}

# add_address NODE ADDRESS
add_address() {
  ip -n "$1" address add "$2/24" dev eth0
  ln -s "$work/hosts/$1" "$HOSTS/$2"
  address[$1]=$2
}

# remove_address NODE ADDRESS
remove_address() {
  ip -n "$1" address delete "$2/24" dev eth0
  rm "$HOSTS/$2"
}

write_cluster_toml() {
  local node
  # Each group costs processor time while it is idle, and several runs share a machine.
  echo 'shards = 2' >cluster.toml
  for node in $(printf '%s\n' "${!address[@]}" | sort); do
    printf '[[node]]\nname = "%s"\nhost = "%s"\ndata_dir = "%s"\n' "$node" "${address[$node]}" "$work/hosts/$node/data"
  done >>cluster.toml
}

# lose_disks NODE...: the hosts are left with the package alone.
lose_disks() {
  local node
  for node in "$@"; do
    kill -9 "$(cat "$work/hosts/$node/pid")"
    flock "$work/hosts/$node/running" rm -r "$work/hosts/$node"/{data,etc,run}
  done
}

# expire_certificates_in SECONDS: gives the nodes certificates with that much time left.
expire_certificates_in() {
  local node port
  for node in "${!address[@]}"; do
    for port in client peer; do
      openssl x509 -x509toreq -copy_extensions copy -in "plan/$node/$port.crt" -key "plan/$node/$port.key" |
        faketime -f "-$((24 * 3600 - $1))" openssl x509 -req -copy_extensions copy -days 1 -out "$work/expiring" \
          -CA "$(authority_of "$port").crt" -CAkey "$(authority_of "$port").key"
      cp "$work/expiring" "plan/$node/$port.crt"
    done
  done
  unibus-node install cluster.toml
}

# authority_of PORT: prints the path of its files without their ending. A replaced authority has a number in it.
authority_of() {
  local keys=(plan/ca/"$1"-ca*.key)
  echo "${keys[0]%.key}"
}

served_certificates() { unibusctl cert status --json | jq -r '.. | .fingerprint? // empty'; }
