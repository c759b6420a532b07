# Builds a program on raft-service, and raftctl. Run it at the root of the Cargo project:
#   docker build -f deploy/Dockerfile --build-arg PROGRAM=kv-example -t raft-service:1 .
# The image has no key, and a node does not start without one. Mount the file from `raftctl key`
# so that the user 10001 can read it, and set RAFT_TLS to its path.

FROM rust:1.100-bookworm AS build
# The name of the program, and that of its package.
ARG PROGRAM=kv-example
ARG PACKAGE=$PROGRAM
# Cargo features, such as `raft-service/cloud` for backups in object stores. MapReduce's buckets need its own `cloud`.
ARG FEATURES=""
ENV CARGO_PROFILE_RELEASE_STRIP=debuginfo
WORKDIR /src
COPY . .
# ENTRYPOINT cannot use an argument, so the program also gets the fixed name `app`.
RUN --mount=type=cache,target=/usr/local/cargo/registry,sharing=locked \
    cargo build --release --locked --features "$FEATURES" -p "$PACKAGE" --bin "$PROGRAM" -p raft-service --bin raftctl \
    && install -D -t /out "target/release/$PROGRAM" target/release/raftctl \
    && { [ "$PROGRAM" = app ] || ln -s "$PROGRAM" /out/app; }

FROM debian:bookworm-slim
# curl runs the health check of Compose. Debian removes old versions, so none is pinned.
# A new volume gets the owner of its mount point, so Compose can create the key in /etc/raft.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates curl \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 10001 raft \
    && useradd --uid 10001 --gid raft --no-log-init --home-dir /var/lib/raft --shell /usr/sbin/nologin raft \
    && install -d -o raft -g raft -m 700 /var/lib/raft /var/lib/raft/data \
    && install -d -o raft -g raft -m 755 /etc/raft
COPY --from=build /out/ /usr/local/bin/
USER 10001:10001
# Mount the volume here. A state machine may keep a database beside the data directory.
WORKDIR /var/lib/raft
ENV RAFT_DATA=/var/lib/raft/data
EXPOSE 7101 8101
ENTRYPOINT ["app"]
CMD ["node", "--auto", "--http=0.0.0.0:8101"]
