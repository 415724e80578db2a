# The image of a node, a master and the CLI. docs/operations/containers.md describes its use.

ARG BASE=docker.io/library/debian:bookworm-slim

FROM ${BASE} AS base
# Buckets need the CA certificates. A base image that has them needs no network here.
RUN test -e /etc/ssl/certs/ca-certificates.crt \
    || (apt-get update \
        && apt-get install --yes --no-install-recommends ca-certificates \
        && rm -rf /var/lib/apt/lists/*)
# A new volume gets the owner of the directory that it is mounted on.
RUN groupadd --gid 10001 catena \
    && useradd --uid 10001 --gid catena --home-dir /srv/catena --shell /usr/sbin/nologin catena \
    && install -d -o catena -g catena -m 755 /etc/catena \
    && install -d -o catena -g catena -m 700 /srv/catena /var/backups/catena /var/lib/catena
# Numeric, so that Kubernetes can verify `runAsNonRoot`.
USER 10001:10001
WORKDIR /srv/catena
# A node's gRPC and HTTP ports, a master's, and the usual ones for Redis and etcd clients.
EXPOSE 7401 7402 7501 7502 6379 2379
# Probes port 7402, or CATENA_HTTP if that is set, as it must be for a master.
HEALTHCHECK --interval=5s --timeout=6s --start-period=60s CMD ["catena", "health"]
ENTRYPOINT ["catena"]
CMD ["serve", "node", "--config", "/etc/catena/node.toml"]

# `--target ready` takes the file `catena` from the context, and compiles nothing.
FROM base AS ready
COPY catena /usr/bin/catena
# Fails if the binary needs a newer C library than the base image has.
RUN ["catena", "version"]

FROM docker.io/library/rust:1.100.1-bookworm AS build
WORKDIR /src
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    cargo build --locked --release --no-default-features \
    && install target/release/catena /catena

FROM base
COPY --from=build /catena /usr/bin/catena
