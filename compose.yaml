# Three hosts, each with a master and a node, secured and backed up.
#
#   docker compose run --rm --build init    # once: writes the configs and certificates
#   docker compose up --detach --wait
#   docker compose run --rm cli put greeting hello
#
# Restart or upgrade one process at a time, once the masters allow it. `down` waits for nothing.
#
#   docker compose run --rm cli may-stop node/1 --wait && docker compose restart node1

name: catena

x-container: &container
  image: catena:local
  pull_policy: never
  read_only: true
  cap_drop: ["ALL"]
  security_opt: ["no-new-privileges:true"]

# A host holds the name and the address that its master and node share, so either can restart alone.
x-host: &host
  <<: *container
  entrypoint: ["sleep", "infinity"]
  init: true
  restart: unless-stopped
  healthcheck: {"disable": true}

x-node: &node
  <<: *container
  restart: unless-stopped
  # A node needs up to 10 s to finish its calls and hand off its chains.
  stop_grace_period: 60s
  ulimits: {"nofile": 65536}

x-master: &master
  <<: *node
  command: ["serve", "master", "--config", "/etc/catena/master.toml", "--auto-join"]
  healthcheck:
    test: ["CMD", "catena", "health", "127.0.0.1:7502"]

x-tool: &tool
  <<: *container
  profiles: ["tools"]
  healthcheck: {"disable": true}

services:
  init:
    <<: *tool
    build: .
    command: ["init", "host1", "host2", "host3", "--backup-store", "/var/backups/catena", "--resp-port", "6379"]
    network_mode: none
    volumes:
      - cluster:/srv/catena

  cli:
    <<: *tool
    command: ["status"]
    environment:
      CATENA_ENDPOINTS: host1:7401,host2:7401,host3:7401
      CATENA_CA_FILE: /srv/catena/catena-cluster/certs/ca.pem
      CATENA_CERT_FILE: /srv/catena/catena-cluster/certs/admin-root.pem
      CATENA_KEY_FILE: /srv/catena/catena-cluster/certs/admin-root.key
      # For a restore and an export. The files have no names, and go with the process.
      TMPDIR: /srv/catena
    volumes:
      - cluster:/srv/catena
      - backup:/var/backups/catena

  host1: *host
  master1:
    <<: *master
    network_mode: service:host1
    volumes:
      - &config1
        type: volume
        source: cluster
        target: /etc/catena
        read_only: true
        volume: {"subpath": "catena-cluster/hosts/host1", "nocopy": true}
      - master1:/var/lib/catena
  node1:
    <<: *node
    network_mode: service:host1
    volumes:
      - *config1
      - node1:/var/lib/catena
      - backup:/var/backups/catena

  host2: *host
  master2:
    <<: *master
    network_mode: service:host2
    volumes:
      - &config2
        type: volume
        source: cluster
        target: /etc/catena
        read_only: true
        volume: {"subpath": "catena-cluster/hosts/host2", "nocopy": true}
      - master2:/var/lib/catena
  node2:
    <<: *node
    network_mode: service:host2
    volumes:
      - *config2
      - node2:/var/lib/catena
      - backup:/var/backups/catena

  host3: *host
  master3:
    <<: *master
    network_mode: service:host3
    volumes:
      - &config3
        type: volume
        source: cluster
        target: /etc/catena
        read_only: true
        volume: {"subpath": "catena-cluster/hosts/host3", "nocopy": true}
      - master3:/var/lib/catena
  node3:
    <<: *node
    network_mode: service:host3
    volumes:
      - *config3
      - node3:/var/lib/catena
      - backup:/var/backups/catena

volumes:
  # The output of `catena init`, with the CA's key. A host sees only its own directory.
  cluster:
  backup:
  master1:
  master2:
  master3:
  node1:
  node2:
  node3:
