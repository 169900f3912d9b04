# Two nodes that store, a witness that decides with them, and nginx before them, on one machine. start.sh starts them, docs/cluster.md says
# more. From this machine:
#
#   S3     http://localhost:9000 through nginx, :9001 and :9002 at the nodes themselves
#   admin  http://localhost:8001 and :8002

x-node: &node
  image: stria
  build: ..
  restart: unless-stopped
  # Longer than --shutdown-timeout: Docker kills after ten seconds otherwise.
  stop_grace_period: 60s
  # Permits io_uring, which newer versions of Docker refuse.
  security_opt: ["seccomp=seccomp.json", "no-new-privileges=true"]
  cap_drop: [ALL]

x-options: &options
  CLUSTER_SEEDS: 10.5.0.5:7000,10.5.0.6:7000,10.5.0.7:7000
  CLUSTER_SECRET: ${CLUSTER_SECRET:?is missing, cluster/start.sh makes it}
  STRIA_MEMORY: ${STRIA_MEMORY:-512M}
  STRIA_TRUSTED_PROXIES: 10.5.0.4

services:
  node1:
    <<: *node
    environment: { <<: *options, STRIA_NODE_ID: 1 }
    ports: ["127.0.0.1:9001:9000", "127.0.0.1:8001:8080"]
    volumes: ["node1:/data"]
    networks: { stria: { ipv4_address: 10.5.0.5 } }
  node2:
    <<: *node
    environment: { <<: *options, STRIA_NODE_ID: 2 }
    ports: ["127.0.0.1:9002:9000", "127.0.0.1:8002:8080"]
    volumes: ["node2:/data"]
    networks: { stria: { ipv4_address: 10.5.0.6 } }
  # For three nodes that store leave out STRIA_WITNESS before the first start, and name this one in nginx.conf too.
  witness:
    <<: *node
    environment: { <<: *options, STRIA_NODE_ID: 3, STRIA_WITNESS: "true" }
    volumes: ["witness:/data"]
    networks: { stria: { ipv4_address: 10.5.0.7 } }
  nginx:
    image: nginx:1.28
    restart: unless-stopped
    ports: ["${S3_PORT:-9000}:9000"]
    volumes: ["./nginx.conf:/etc/nginx/conf.d/default.conf:ro"]
    networks: { stria: { ipv4_address: 10.5.0.4 } }

volumes: { node1: , node2: , witness: }

# Addresses are fixed because nginx looks names up only once, when it starts.
networks:
  stria:
    ipam: { config: [{ subnet: 10.5.0.0/16 }] }
