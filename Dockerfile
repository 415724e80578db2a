# The image of a node, a master and the CLI. docs/operations/containers.md describes its use.

FROM rust:1.95.0-bookworm AS build
WORKDIR /src
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    cargo build --locked --release --no-default-features \
    && install target/release/catena /usr/local/bin/catena

FROM debian:bookworm-slim
# Buckets need the CA certificates, and the health check needs curl.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates curl \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 10001 catena \
    && useradd --uid 10001 --gid catena --home-dir /srv/catena --shell /usr/sbin/nologin catena
# A new volume gets the owner of the directory that it is mounted on.
RUN install -d -o catena -g catena -m 700 /etc/catena /srv/catena /var/backups/catena /var/lib/catena
COPY --from=build /usr/local/bin/catena /usr/bin/catena

# Numeric, so that Kubernetes can verify `runAsNonRoot`.
USER 10001:10001
WORKDIR /srv/catena
# A node's gRPC and HTTP ports, a master's, and the usual one for Redis clients.
EXPOSE 7401 7402 7501 7502 6379 2379
# The probes need neither TLS nor credentials. For a master, use port 7502.
HEALTHCHECK --interval=5s --timeout=5s --start-period=60s \
    CMD ["curl", "--fail", "--silent", "--noproxy", "*", "http://127.0.0.1:7402/readyz"]
ENTRYPOINT ["catena"]
CMD ["serve", "node", "--config", "/etc/catena/node.toml"]
