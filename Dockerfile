# Container image of Stria. STRIA_COMMIT appears in `stria --version`. See docs/how-to/deploy-docker.md.
#
#   docker build -t stria --build-arg STRIA_COMMIT=$(git rev-parse --short=12 HEAD) .
#   docker run -d --name stria -p 9000:9000 -v stria:/data stria
#   docker exec stria stria credentials
#
# `cargo xtask package image` builds only the last stage, from a binary of this machine.

FROM rust:1.100-slim-bookworm AS build
WORKDIR /stria
COPY . .
ARG STRIA_COMMIT
RUN cargo build --profile dist --locked --bin stria && tools/packaging/build.sh rootfs --binary target/dist/stria

FROM scratch
COPY --from=build /stria/target/package/rootfs/ /
COPY --from=build --chown=9000:0 /stria/target/package/data/ /

# `stria` starts as root to take over a new host directory, and then continues as this user.
ENV STRIA_CONTAINER_UID=9000
WORKDIR /data
VOLUME /data
ENV STRIA_DATA=/data STRIA_LISTEN=:9000 STRIA_ADMIN_LISTEN=:8080 STRIA_NODE_LISTEN=:7000
# The S3, admin and peer ports.
EXPOSE 9000 8080 7000

HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["stria", "health"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["stria"]
CMD ["serve"]
