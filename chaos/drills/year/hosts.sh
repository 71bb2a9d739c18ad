# shellcheck shell=bash disable=SC2154
# The hosts of the drill. Each has a network namespace, and a folder in $work/hosts that stands for its disk.

declare -A node_pid address

create_network() {
  mount -t tmpfs run /run
  ip link set lo up
  ip link add switch address 02:00:00:00:00:01 up type bridge
  ip address add 10.0.255.1/16 dev switch
  mkdir "$work/hosts"
}

# add_host NODE ADDRESS
add_host() {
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
  address[$1]=$2
}

write_cluster_toml() {
  local node
  for node in $(printf '%s\n' "${!address[@]}" | sort); do
    printf '[[node]]\nname = "%s"\nhost = "%s"\n' "$node" "${address[$node]}"
  done >cluster.toml
}

# install_nodes NODE...: copies their folders from the plan to the hosts, and starts them.
install_nodes() {
  local node
  for node in "$@"; do
    cp -a "plan/$node" "$work/hosts/"
    sed -i 's/^data_dir = .*/data_dir = "data"/' "$work/hosts/$node/node.toml"
    [ ! -d "$work/hosts/$node/restored" ] || mv -T "$work/hosts/$node"/{restored,data}
    ip netns exec "$node" unibus-node run --config "$work/hosts/$node/node.toml" >>"$work/$node.log" 2>&1 &
    node_pid[$node]=$!
  done
}

# lose_disks NODE...
lose_disks() {
  local node
  for node in "$@"; do
    kill -9 "${node_pid[$node]}"
    wait "${node_pid[$node]}" 2>/dev/null || true
    rm -r "$work/hosts/$node"
  done
}

# readyz_says NODE PATTERN
readyz_says() {
  ip netns exec "$1" bash -c 'exec 3<>/dev/tcp/127.0.0.1/7402 && printf "GET /readyz HTTP/1.0\r\n\r\n" >&3 && cat <&3' |
    grep "$2"
}

await_nodes() {
  local node
  for node in "${!address[@]}"; do until_ok 30 "$node is not ready" readyz_says "$node" '^ready'; done
}

# expire_certificates_in SECONDS: signs the nodes' certificates again, with that much time left.
expire_certificates_in() {
  local host port
  for host in "$work"/hosts/*; do
    for port in client peer; do
      openssl x509 -x509toreq -copy_extensions copy -in "$host/$port.crt" -key "$host/$port.key" |
        faketime -f "-$((24 * 3600 - $1))" openssl x509 -req -copy_extensions copy -days 1 -out "$host/expiring" \
          -CA "plan/ca/$port-ca.crt" -CAkey "plan/ca/$port-ca.key"
      mv "$host/expiring" "$host/$port.crt"
    done
  done
}

node_key_hashes() { sha256sum "$work"/hosts/*/{client,peer}.key | cut -d ' ' -f 1; }
