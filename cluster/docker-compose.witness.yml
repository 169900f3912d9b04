# Two storage hosts, a witness and nginx on one machine. Start them with `start.sh --witness`; see
# docs/how-to/deploy-docker.md. The published ports are:
#
#   S3     http://localhost:9000 through nginx, :9001 and :9002 directly
#   admin  http://localhost:8080 through nginx to host 1, :8001 and :8002 directly

x-host: &host
  image: stria
  build: ..
  restart: unless-stopped
  # Must exceed --shutdown-timeout. By default, Docker kills a container after ten seconds.
  stop_grace_period: 60s
  # Allow io_uring, which recent versions of Docker block.
  security_opt: ["seccomp=seccomp.json", "no-new-privileges=true"]
  user: "9000:9000"
  cap_drop: [ALL]

x-options: &options
  CLUSTER_SEEDS: 10.5.0.5:7000,10.5.0.6:7000,10.5.0.7:7000
  CLUSTER_SECRET: ${CLUSTER_SECRET:?is not set, run cluster/start.sh to generate it}
  STRIA_MEMORY: ${STRIA_MEMORY:-512M}
  STRIA_TRUSTED_PROXIES: 10.5.0.4

services:
  node1:
    <<: *host
    environment: { <<: *options, STRIA_NODE_ID: node-1 }
    ports: ["127.0.0.1:9001:9000", "127.0.0.1:8001:8080"]
    volumes: ["node1:/data"]
    networks: { stria: { ipv4_address: 10.5.0.5 } }
  node2:
    <<: *host
    environment: { <<: *options, STRIA_NODE_ID: node-2 }
    ports: ["127.0.0.1:9002:9000", "127.0.0.1:8002:8080"]
    volumes: ["node2:/data"]
    networks: { stria: { ipv4_address: 10.5.0.6 } }
  # For three storage hosts, remove STRIA_WITNESS before the first start and add this host to nginx.conf.
  witness:
    <<: *host
    environment: { <<: *options, STRIA_NODE_ID: witness-3, STRIA_WITNESS: "true" }
    volumes: ["witness:/data"]
    networks: { stria: { ipv4_address: 10.5.0.7 } }
  nginx:
    image: nginx:1.28
    restart: unless-stopped
    ports: ["127.0.0.1:${S3_PORT:-9000}:80", "127.0.0.1:${ADMIN_PORT:-8080}:8080"]
    volumes: ["./nginx.conf:/etc/nginx/conf.d/default.conf:ro"]
    networks: { stria: { ipv4_address: 10.5.0.4 } }

volumes: { node1: , node2: , witness: }

# Addresses are fixed because nginx resolves names only at startup.
networks:
  stria:
    ipam: { config: [{ subnet: 10.5.0.0/16 }] }
