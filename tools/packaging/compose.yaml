# Storage services with the settings that four applications give to MinIO. Only the image and the
# health check differ, and declared buckets take the place of shell entry points.
x-stria: &stria
  image: stria
  healthcheck: { test: [CMD, stria, health], interval: 1s, retries: 60 }

services:
  milvus:
    <<: *stria
    command: minio server /minio_data --console-address ":9001"
    environment: { MINIO_ACCESS_KEY: minioadmin, MINIO_SECRET_KEY: minioadmin }
    ports: ["9000:9000", "9001:9001"]
    volumes: ["./volumes/minio:/minio_data"]

  loki:
    <<: *stria
    command: minio server /data
    environment:
      - MINIO_ROOT_USER=loki
      - MINIO_ROOT_PASSWORD=supersecret
      - MINIO_PROMETHEUS_AUTH_TYPE=public
      - MINIO_UPDATE=off
      - STRIA_CREATE_BUCKET=loki-data,loki-ruler
    ports: ["9000:9000"]
    volumes: ["./.data/minio:/data"]

  langfuse:
    <<: *stria
    command: server --address ":9000" --console-address ":9001" /data
    environment: { MINIO_ROOT_USER: minio, MINIO_ROOT_PASSWORD: miniosecret, STRIA_CREATE_BUCKET: langfuse }
    ports: ["9090:9000", "127.0.0.1:9091:9001"]
    volumes: ["langfuse:/data"]

  iceberg:
    <<: *stria
    command: ["server", "/data", "--console-address", ":9001"]
    environment: [MINIO_ROOT_USER=admin, MINIO_ROOT_PASSWORD=password, MINIO_DOMAIN=minio]
    ports: ["9000:9000", "9001:9001"]

volumes: { langfuse: }
