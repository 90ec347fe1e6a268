# A ring of three nodes, or five with `--profile five`. See docs/operating/containers.md.
#
#     docker compose -f dynamo/deploy/compose.yaml up --detach --wait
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

# For `dynamo backup /var/lib/dynamo-backups/NAME`. Each node writes its own subdirectory.
x-backups: &backups backups:/var/lib/dynamo-backups

# The image's health check reports readiness.
x-node: &node
  <<: *container
  command: [dynamo, node, start]
  environment:
    DYNAMO_CLUSTER_SEEDS: dynamo
    # After adding a second site, remove this and add that site to the seeds.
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

volumes:
  secrets:
  backups:
  data-0:
  data-1:
  data-2:
  data-3:
  data-4:
