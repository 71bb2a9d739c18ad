# Three nodes in containers on one machine, to develop against; one machine is no cluster that survives its loss.
#
#   docker load --input unibus_VERSION_oci_amd64.tar        (or podman; `deploy/release` makes it, and writes its tag here)
#   unibus-node plan compose-cluster.toml --out plan/
#   docker compose up --detach
#   unibusctl identity new alice && cp alice.pub plan/n1/
#   docker compose exec n1 unibus-node admin add --config /etc/unibus/node.toml --key /etc/unibus/alice.pub
#
# The last one prints how to make a profile; the authority is plan/n1/client-ca.crt.
x-node: &node
  image: localhost/unibus:latest
  pull_policy: never
  # Whoever owns plan/, as the nodes keep their messages there: `id -u` and `id -g`.
  user: ${UNIBUS_USER:-1000:1000}
  restart: unless-stopped
  stop_grace_period: 30s
  healthcheck:
    test: [CMD, unibus-node, probe, readyz, --config, /etc/unibus/node.toml]
    interval: 10s
    timeout: 10s
    start_period: 60s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  n1:
    <<: *node
    volumes: ["./plan/n1:/etc/unibus"]
    ports: ["127.0.0.1:7400:7400"]
  n2:
    <<: *node
    volumes: ["./plan/n2:/etc/unibus"]
    ports: ["127.0.0.1:7410:7410"]
  n3:
    <<: *node
    volumes: ["./plan/n3:/etc/unibus"]
    ports: ["127.0.0.1:7420:7420"]
