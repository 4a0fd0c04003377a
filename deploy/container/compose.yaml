# A trial of three regions on one machine, without TLS. See docs/how-to/run-a-node.md.
#   docker compose -f deploy/container/compose.yaml up --detach
#   docker compose -f deploy/container/compose.yaml exec eu meridian cluster create
name: meridian

x-container: &container
  build: {context: ../.., dockerfile: deploy/container/Containerfile}
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *container
  depends_on: {secrets: {condition: service_completed_successfully}}
  stop_grace_period: 35s
  healthcheck: {test: [CMD, meridian, status], interval: 10s, start_period: 60s}

x-settings: &settings
  MERIDIAN_NODE_GATEWAYS: "1"
  MERIDIAN_LISTEN_ALLOW_PLAINTEXT: "true"
  MERIDIAN_ALLOW_PLAINTEXT: "1"  # A drill from the console sends its token to the other regions.
  MERIDIAN_AUTH_INITIAL_ADMIN_PASSWORD_FILE: /secrets/admin-password
  MERIDIAN_CLUSTER_JOIN: ap,eu,us
  MERIDIAN_CLUSTER_TOKEN_FILE: /secrets/join-token

services:
  secrets:  # Generates the join token and the administrator's password on the first start.
    <<: *container
    volumes: ["secrets:/var/lib/meridian"]
    entrypoint: [sh, -ec]
    command:
      - |
        umask 077
        test -s join-token || openssl rand -hex -out join-token 32
        test -s admin-password || openssl rand -hex -out admin-password 16
  eu:
    <<: *node
    environment: {<<: *settings, MERIDIAN_NODE_REGION: eu, MERIDIAN_NODE_NAME: eu-1, MERIDIAN_CLUSTER_ADDRESS: eu}
    ports: ["127.0.0.1:5101:5000"]
    volumes: ["eu:/var/lib/meridian", "secrets:/secrets:ro"]
  us:
    <<: *node
    environment: {<<: *settings, MERIDIAN_NODE_REGION: us, MERIDIAN_NODE_NAME: us-1, MERIDIAN_CLUSTER_ADDRESS: us}
    ports: ["127.0.0.1:5102:5000"]
    volumes: ["us:/var/lib/meridian", "secrets:/secrets:ro"]
  ap:
    <<: *node
    environment: {<<: *settings, MERIDIAN_NODE_REGION: ap, MERIDIAN_NODE_NAME: ap-1, MERIDIAN_CLUSTER_ADDRESS: ap}
    ports: ["127.0.0.1:5103:5000"]
    volumes: ["ap:/var/lib/meridian", "secrets:/secrets:ro"]

volumes: {secrets: {}, eu: {}, us: {}, ap: {}}
