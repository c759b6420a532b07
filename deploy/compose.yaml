# Three nodes on one machine, which share one cluster key. Each node finds its id by its host name.
name: raft

x-container: &container
  build:
    context: ..
    dockerfile: deploy/Dockerfile
    args:
      PROGRAM: ${PROGRAM:-kv-example}
      FEATURES: ${FEATURES:-}
  environment:
    RAFT_CLUSTER: 1=raft-0:7101,2=raft-1:7101,3=raft-2:7101
    RAFT_TLS: /etc/raft/cluster.key
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging:
    driver: local # It rotates the log.

x-node: &node
  <<: *container
  command: [node, --auto, "--http=0.0.0.0:8101"]
  depends_on:
    key: {condition: service_completed_successfully}
  # The first start needs all nodes, so no node may depend on the health of another one.
  healthcheck:
    test: [CMD, curl, --fail, --silent, --show-error, --noproxy, "*", "http://127.0.0.1:8101/readyz"]
    interval: 5s
    timeout: 3s
    retries: 3
    start_period: 1m
  restart: unless-stopped
  stop_grace_period: 1m
  tmpfs: [/tmp]

services:
  # Runs at each `up`, and creates the key unless the volume already has one. Only then may the nodes found a cluster.
  key:
    <<: *container
    entrypoint: [sh, -c, 'test -s "$$RAFT_TLS" || { raftctl init; raftctl key "$$RAFT_TLS"; }']
    network_mode: none
    volumes: ["raft-0:/var/lib/raft", "key:/etc/raft"]
  raft-0:
    <<: *node
    hostname: raft-0
    ports: ["127.0.0.1:8101:8101"]
    volumes: ["raft-0:/var/lib/raft", "key:/etc/raft:ro"]
  raft-1:
    <<: *node
    hostname: raft-1
    ports: ["127.0.0.1:8102:8101"]
    volumes: ["raft-1:/var/lib/raft", "key:/etc/raft:ro"]
  raft-2:
    <<: *node
    hostname: raft-2
    ports: ["127.0.0.1:8103:8101"]
    volumes: ["raft-2:/var/lib/raft", "key:/etc/raft:ro"]

volumes:
  key:
  raft-0:
  raft-1:
  raft-2:
