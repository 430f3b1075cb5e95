# Servers for trying out locks. All listen on this machine only: 127.0.0.1.
#
#   docker compose --profile redlock up      five independent Valkey nodes, on the ports 7001 to 7005
#   docker compose --profile sentinel up     a primary with two replicas (7011 to 7013) and three sentinels (7021 to 7023)
#   docker compose --profile zookeeper up    an ensemble of three ZooKeeper servers, on the ports 7031 to 7033
#
# The containers use host networking, so that addresses are the same inside and outside them. In Docker
# Desktop, turn on "Enable host networking".

name: redbolt

x-valkey: &valkey
  image: valkey/valkey:9.2
  network_mode: host
  restart: unless-stopped

configs:
  sentinel:
    content: |
      bind 127.0.0.1
      sentinel monitor locks 127.0.0.1 7011 2
      sentinel down-after-milliseconds locks 2000
      sentinel failover-timeout locks 10000

services:
  # Independent nodes: no replicas, no cluster. Each keeps its locks on disk before it answers, so that it does not
  # forget them when it restarts; see docs/redlock.md for the alternative, restart_grace.
  node1:
    <<: *valkey
    profiles: [redlock]
    command: valkey-server --port 7001 --bind 127.0.0.1 --save "" --appendonly yes --appendfsync always
  node2:
    <<: *valkey
    profiles: [redlock]
    command: valkey-server --port 7002 --bind 127.0.0.1 --save "" --appendonly yes --appendfsync always
  node3:
    <<: *valkey
    profiles: [redlock]
    command: valkey-server --port 7003 --bind 127.0.0.1 --save "" --appendonly yes --appendfsync always
  node4:
    <<: *valkey
    profiles: [redlock]
    command: valkey-server --port 7004 --bind 127.0.0.1 --save "" --appendonly yes --appendfsync always
  node5:
    <<: *valkey
    profiles: [redlock]
    command: valkey-server --port 7005 --bind 127.0.0.1 --save "" --appendonly yes --appendfsync always

  primary:
    <<: *valkey
    profiles: [sentinel]
    command: valkey-server --port 7011 --bind 127.0.0.1
  replica1:
    <<: *valkey
    profiles: [sentinel]
    command: valkey-server --port 7012 --bind 127.0.0.1 --replicaof 127.0.0.1 7011
  replica2:
    <<: *valkey
    profiles: [sentinel]
    command: valkey-server --port 7013 --bind 127.0.0.1 --replicaof 127.0.0.1 7011
  # A sentinel writes into its configuration, so each gets a copy.
  sentinel1: &sentinel
    <<: *valkey
    profiles: [sentinel]
    depends_on: [primary]
    configs: [{source: sentinel, target: /sentinel.conf}]
    command: sh -c "cp /sentinel.conf /tmp/sentinel.conf && exec valkey-server /tmp/sentinel.conf --sentinel --port 7021"
  sentinel2:
    <<: *sentinel
    command: sh -c "cp /sentinel.conf /tmp/sentinel.conf && exec valkey-server /tmp/sentinel.conf --sentinel --port 7022"
  sentinel3:
    <<: *sentinel
    command: sh -c "cp /sentinel.conf /tmp/sentinel.conf && exec valkey-server /tmp/sentinel.conf --sentinel --port 7023"

  zookeeper1: &zookeeper
    image: zookeeper:3.9
    network_mode: host
    restart: unless-stopped
    profiles: [zookeeper]
    environment: &servers
      ZOO_MY_ID: 1
      ZOO_ADMINSERVER_ENABLED: "false"
      ZOO_SERVERS: >-
        server.1=127.0.0.1:7041:7051;127.0.0.1:7031
        server.2=127.0.0.1:7042:7052;127.0.0.1:7032
        server.3=127.0.0.1:7043:7053;127.0.0.1:7033
  zookeeper2:
    <<: *zookeeper
    environment: {<<: *servers, ZOO_MY_ID: 2}
  zookeeper3:
    <<: *zookeeper
    environment: {<<: *servers, ZOO_MY_ID: 3}
