# Three nodes and a proxy without TLS or a password, published on loopback only.
# The proxy has port 7100, and the nodes 7101 to 7103. Their HTTP ports are 7300 to 7303.
# PORT_PREFIX replaces the leading 7; if you set it, put the same ports in compose.toml.
x-node: &node
  image: ${RAFTKV_IMAGE:-raftkv}
  pull_policy: never
  environment:
    RAFTKV_CONFIG: /etc/raftkv/node.toml
    RAFTKV_UPGRADE_HOLD: ${RAFTKV_UPGRADE_HOLD:-false}
    # A new installation sets this in .env. Compose cannot tell one from an upgrade, in which the
    # setting would change what CLIENT KILL does. An empty value leaves it to compose.toml.
    RAFTKV_CLIENT_CLUSTER_VIEW: ${RAFTKV_CLIENT_CLUSTER_VIEW:-}
    # The root filesystem is read-only.
    TMPDIR: /data
  restart: unless-stopped
  # client.drain_ms in compose.toml, up to 3 s to stop, and a margin.
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-config: &config ./compose.toml:/etc/raftkv/node.toml:ro,z

# No service has depends_on, because Compose would then replace two nodes at once in an upgrade.
services:
  node1:
    <<: *node
    build: {context: .., dockerfile: deploy/Dockerfile}
    hostname: node1
    ports: ["127.0.0.1:${PORT_PREFIX:-7}101:7101", "127.0.0.1:${PORT_PREFIX:-7}301:7301"]
    volumes: ["node1:/data", *config]
  node2:
    <<: *node
    hostname: node2
    ports: ["127.0.0.1:${PORT_PREFIX:-7}102:7101", "127.0.0.1:${PORT_PREFIX:-7}302:7301"]
    volumes: ["node2:/data", *config]
  node3:
    <<: *node
    hostname: node3
    ports: ["127.0.0.1:${PORT_PREFIX:-7}103:7101", "127.0.0.1:${PORT_PREFIX:-7}303:7301"]
    volumes: ["node3:/data", *config]
  # Hides node failures from Redis clients. Other containers on this host use redis://proxy:6379.
  proxy:
    <<: *node
    command: [proxy]
    environment:
      RAFTKV_PROXY_NODES: node1,node2,node3
      RAFTKV_PROXY_LISTEN: 0.0.0.0:6379
      RAFTKV_PROXY_HTTP: 0.0.0.0:7300
    ports: ["127.0.0.1:${PORT_PREFIX:-7}100:6379", "127.0.0.1:${PORT_PREFIX:-7}300:7300"]
    # The image's health check is for a node.
    healthcheck: {disable: true}
  # Continuous backup. Start it with: docker compose --profile backup up -d
  backup:
    <<: *node
    profiles: [backup]
    entrypoint: [rkv-cli]
    # The image's user owns /data, and so owns a new volume that is mounted there.
    command: backup /data --keep ${BACKUP_KEEP:-7d} ${BACKUP_OPTIONS:-}
    environment:
      RAFTKV_ENDPOINTS: node1:7101,node2:7101,node3:7101
      TMPDIR: /data
    # The image's health check is for a node.
    healthcheck: {disable: true}
    volumes: ["backup:/data"]

volumes:
  backup:
  node1:
  node2:
  node3:
