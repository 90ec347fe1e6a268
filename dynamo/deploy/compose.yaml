# A ring of three nodes, or five with `--profile five`. See docs/operating/containers.md.
#
#     docker compose -f dynamo/deploy/compose.yaml up --detach
#     docker compose -f dynamo/deploy/compose.yaml exec dynamo-0 dynamo node bootstrap  # once
#
# Each node is a service, because the replicas of one service would share a volume.
name: dynamo

x-container: &container
  build:
    context: ../..
    dockerfile: dynamo/deploy/Dockerfile
  user: "10001:10001"
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

# For snapshots that are taken without --fetch. `down --volumes` deletes them with the data, so use
# the volume of the admin service for backups.
x-backups: &backups backups:/var/lib/dynamo-backups

# The image's health check reports readiness.
x-node: &node
  <<: *container
  command: [dynamo, node, start]
  environment:
    DYNAMO_CLUSTER_SEEDS: dynamo
    # The founders are dynamo-0 to dynamo-2. Do not change this when scaling.
    DYNAMO_CLUSTER_BOOTSTRAP_EXPECT: "3"
    DYNAMO_CLUSTER_SECRET_FILE: /etc/dynamo/cluster.secret
    DYNAMO_NODE_KEY_FILE: /etc/dynamo/nodes.key
    # For commands run with `docker compose exec`.
    DYNAMO_URL: dynamo://dynamo
    DYNAMO_KEY: /etc/dynamo/admin.key
  networks:
    default:
      aliases: [dynamo]
  depends_on:
    secrets:
      condition: service_completed_successfully
  restart: unless-stopped
  stop_grace_period: 60s
  mem_limit: ${NODE_MEMORY_LIMIT:-0}  # 0 is no limit

services:
  secrets:
    <<: *container
    command: [dynamo, keys, init, /etc/dynamo]
    network_mode: none
    healthcheck:
      disable: true
    volumes: ["secrets:/etc/dynamo"]
  dynamo-0:
    <<: *node
    hostname: dynamo-0
    volumes: ["data-0:/var/lib/dynamo", "secrets:/etc/dynamo:ro", *backups]
  dynamo-1:
    <<: *node
    hostname: dynamo-1
    volumes: ["data-1:/var/lib/dynamo", "secrets:/etc/dynamo:ro", *backups]
  dynamo-2:
    <<: *node
    hostname: dynamo-2
    volumes: ["data-2:/var/lib/dynamo", "secrets:/etc/dynamo:ro", *backups]
  dynamo-3:
    <<: *node
    hostname: dynamo-3
    volumes: ["data-3:/var/lib/dynamo", "secrets:/etc/dynamo:ro", *backups]
    profiles: [five]
  dynamo-4:
    <<: *node
    hostname: dynamo-4
    volumes: ["data-4:/var/lib/dynamo", "secrets:/etc/dynamo:ro", *backups]
    profiles: [five]

  # For `docker compose run --rm admin COMMAND`. It can write the secrets and the backups.
  admin:
    <<: *container
    profiles: [admin]
    command: [dynamo, status]
    environment:
      DYNAMO_URL: dynamo://dynamo
      DYNAMO_KEY: /etc/dynamo/admin.key
      TMPDIR: /var/lib/dynamo  # an anonymous volume, because /tmp is in memory
    healthcheck:
      disable: true
    volumes:
      - secrets:/etc/dynamo
      - gateway:/etc/dynamo-gateway
      - dynamo-backups:/backups
      - /var/lib/dynamo

  # Serves HTTP and Redis clients. It has its own access key, and not the ring's secret.
  gateway:
    <<: *container
    profiles: [gateway]
    command:
      - dynamo
      - gateway
      - --url=dynamo://dynamo
      - --host=0.0.0.0
      - --redis-port=6379
      - --tokens=/etc/dynamo-gateway/tokens
    # The ports have no TLS, so they are published only on this machine.
    ports: ["127.0.0.1:8098:8098", "127.0.0.1:6379:6379"]
    healthcheck:
      test:
        - CMD
        - python
        - -c
        - import urllib.request as r;
          r.build_opener(r.ProxyHandler({})).open('http://127.0.0.1:8098/readyz')
    volumes: ["gateway:/etc/dynamo-gateway:ro"]
    restart: unless-stopped

volumes:
  secrets:
  gateway:
  backups:
  # Compose never deletes an external volume. Create it with `docker volume create dynamo-backups`.
  dynamo-backups:
    external: true
  data-0:
  data-1:
  data-2:
  data-3:
  data-4:
