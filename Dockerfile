# Container image of Stria. STRIA_COMMIT appears in `stria --version`. See docs/how-to/deploy-docker.md.
#
#   docker build -t stria --build-arg STRIA_COMMIT=$(git rev-parse --short=12 HEAD) .
#   docker run -d --name stria -p 9000:9000 -v stria:/data --stop-timeout 60 \
#     --security-opt seccomp=cluster/seccomp.json stria
#   docker exec stria cat /data/credentials.json

FROM rust:1.95-slim-bookworm AS build
WORKDIR /stria
COPY . .
ARG STRIA_COMMIT
RUN cargo build --release --locked --bin stria

FROM debian:bookworm-slim
# CA certificates are needed for outgoing HTTPS to OIDC providers and audit log collectors.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/*
# A host directory that is mounted at /data must be owned by this UID.
RUN useradd --system --uid 9000 --home-dir /data stria && install -d -o stria -g stria -m 700 /data
COPY --from=build /stria/target/release/stria /usr/local/bin/stria

USER stria
WORKDIR /data
VOLUME /data
ENV STRIA_DATA=/data STRIA_LISTEN=0.0.0.0:9000 STRIA_ADMIN_LISTEN=0.0.0.0:8080 STRIA_NODE_LISTEN=0.0.0.0:7000
# The S3, admin and node ports.
EXPOSE 9000 8080 7000

# The image has no curl, so bash sends the request. The admin port always uses plain HTTP.
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["bash", "-c", \
    "exec 3<>/dev/tcp/127.0.0.1/8080; printf 'GET /health HTTP/1.0\\r\\n\\r\\n' >&3; read -r _ code _ <&3; [ \"$code\" = 200 ]"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["stria"]
CMD ["serve"]
