# A pair of hosts and nginx on one machine. Start them with start.sh; see docs/how-to/deploy-docker.md.
# Without its other host, a host only serves reads; with docker-compose.witness.yml, writes continue.
# These ports are published on 127.0.0.1 and on Docker's bridge:
#
#   S3     9000 through nginx, 9001 and 9002 directly
#   admin  8080 and 9000/admin through nginx to host 1, 8001 and 8002 directly
#   peers  7001 and 7002

name: stria-pair

x-host: &host
  image: stria:cluster
  build: { context: .., dockerfile: Dockerfile.cluster }
  restart: unless-stopped
  # Must exceed --shutdown-timeout and two health check intervals. Docker's default is ten seconds.
  stop_grace_period: 60s
  # Allow io_uring, which recent versions of Docker block.
  security_opt: ["seccomp=seccomp.json", "no-new-privileges=true"]
  cap_drop: [ALL]
  # Like `curl -f localhost:8080/health`, which the image lacks.
  healthcheck: { test: [CMD, stria, health], interval: 10s, timeout: 5s, retries: 5 }

# docs/reference/configuration.md#other-cluster-variables explains these.
x-options: &options
  CLUSTER_ENABLED: "true"
  CLUSTER_NAME: test-cluster
  CLUSTER_SECRET: ${CLUSTER_SECRET:?is not set, run cluster/start.sh to generate it}
  DISCOVERY_METHOD: docker
  CLUSTER_SEEDS: node1:7000,node2:7000
  CLUSTER_NODES: node1,node2
  REPLICATION_FACTOR: 2
  REPLICATION_STRATEGY: SimpleStrategy
  # A read at this level may miss a write that is in progress. QUORUM never does.
  DEFAULT_READ_CONSISTENCY: ONE
  DEFAULT_WRITE_CONSISTENCY: ALL
  STORAGE_PATH: /data
  # The hosts use TLS with each other all the same, and log a warning.
  ENABLE_TLS: "false"
  NODE_RPC_PORT: 7000
  NODE_API_PORT: 9000
  NODE_ADMIN_PORT: 8080
  MAX_CONNECTIONS_PER_NODE: 50
  CONNECTION_TIMEOUT_MS: 5000
  REQUEST_TIMEOUT_MS: 30000
  SYNC_INTERVAL_MS: 1000
  METRICS_ENABLED: "true"
  METRICS_PORT: 8080
  HEALTH_CHECK_INTERVAL_SECS: 10
  ENABLE_ENCRYPTION: "true"
  ENCRYPTION_KEY: ${ENCRYPTION_KEY:?is not set, run cluster/start.sh to generate it}
  STRIA_LOG_FILE: /var/log/stria/stria.log
  STRIA_MEMORY: ${STRIA_MEMORY:-512M}

services:
  node1:
    <<: *host
    environment: { <<: *options, NODE_ID: node-1, NODE_ROLE: primary }
    ports:
      - 127.0.0.1:9001:9000
      - 127.0.0.1:7001:7000
      - 127.0.0.1:8001:8080
      - ${BRIDGE_ADDRESS:-172.17.0.1}:9001:9000
      - ${BRIDGE_ADDRESS:-172.17.0.1}:7001:7000
      - ${BRIDGE_ADDRESS:-172.17.0.1}:8001:8080
    volumes: ["node1-data:/data", "./config:/etc/stria:ro", "node1-logs:/var/log/stria"]
    networks: { stria: { ipv4_address: 10.5.0.5 } }
  node2:
    <<: *host
    environment: { <<: *options, NODE_ID: node-2, NODE_ROLE: secondary }
    ports:
      - 127.0.0.1:9002:9000
      - 127.0.0.1:7002:7000
      - 127.0.0.1:8002:8080
      - ${BRIDGE_ADDRESS:-172.17.0.1}:9002:9000
      - ${BRIDGE_ADDRESS:-172.17.0.1}:7002:7000
      - ${BRIDGE_ADDRESS:-172.17.0.1}:8002:8080
    volumes: ["node2-data:/data", "./config:/etc/stria:ro", "node2-logs:/var/log/stria"]
    networks: { stria: { ipv4_address: 10.5.0.6 } }
  nginx:
    image: nginx:1.28
    restart: unless-stopped
    ports:
      - 127.0.0.1:${S3_PORT:-9000}:80
      - 127.0.0.1:${ADMIN_PORT:-8080}:8080
      - ${BRIDGE_ADDRESS:-172.17.0.1}:${S3_PORT:-9000}:80
    volumes: ["./nginx.conf:/etc/nginx/conf.d/default.conf:ro"]
    networks: { stria: { ipv4_address: 10.5.0.4 } }

volumes: { node1-data: , node1-logs: , node2-data: , node2-logs: }

# Addresses are fixed because nginx resolves names only at startup.
networks:
  stria:
    ipam: { config: [{ subnet: 10.5.0.0/16, gateway: 10.5.0.1 }] }
