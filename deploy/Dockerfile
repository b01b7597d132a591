# From the repository root: docker build -f deploy/Dockerfile -t raftkv .
ARG RUST_IMAGE=rust:1-bookworm
FROM ${RUST_IMAGE} AS build
WORKDIR /src
COPY . .
RUN cargo build --locked --profile dist --bin raftkvd --bin rkv-cli \
    && deploy/rootfs.sh target/dist /image

# build-image.sh uses this stage alone, with locally built binaries.
FROM scratch
COPY --from=build /image/root /
COPY --from=build --chown=65532:65532 /image/data /data
USER 65532:65532
WORKDIR /data
VOLUME /data
# Until it has a password, the node serves only its own container, and fails its health check.
ENV RAFTKV_LISTEN_CLIENT=:7101 RAFTKV_LISTEN_PEER=:7201 RAFTKV_LISTEN_HTTP=:7301
EXPOSE 7101 7201 7301
# A node is unready until it has replayed its log, and Swarm replaces an unhealthy container.
HEALTHCHECK --interval=5s --timeout=5s --start-period=15m CMD ["raftkvd", "health"]
ENTRYPOINT ["raftkvd"]
