# A cluster of three brokers on one machine, for development: docker compose -f packaging/compose.yaml up --wait
# Clients on this machine bootstrap from localhost:9092, and containers in this network from tailwater-1:19092.
# The first broker runs the services on their usual ports, with the console at http://localhost:8080.
# There is no authentication, so the ports are published on loopback only.
name: tailwater

x-broker: &broker
  image: ${TAILWATER_IMAGE:-tailwater:0.1.0}
  restart: unless-stopped
  # The broker runs one shard per whole CPU and uses half of the memory for buffers.
  cpus: 1
  mem_limit: 1g
  read_only: true
  cap_drop: [ALL]
  # Docker's default seccomp profile blocks io_uring, so the broker falls back to epoll. Add "seccomp=seccomp.json" to
  # allow it.
  security_opt: ["no-new-privileges:true"]
  # Healthy means that the broker's replicas are back in sync, so that the next broker can be restarted.
  healthcheck:
    test: [CMD, tailwater, check, ready, --in-sync]
    interval: 2s
    start_period: 1m

x-environment: &environment
  TAILWATER_VOTERS: 1@tailwater-1:9093,2@tailwater-2:9093,3@tailwater-3:9093
  TAILWATER_LISTEN: INTERNAL://0.0.0.0:19092,HOST://0.0.0.0:9092
  TAILWATER_LISTENER_SECURITY_PROTOCOL_MAP: INTERNAL:PLAINTEXT,HOST:PLAINTEXT
  TAILWATER_ADMIN: 127.0.0.1:9644
  # For `docker compose exec tailwater-1 tailwater topics list`.
  TAILWATER_BOOTSTRAP: localhost:19092
  # A busy laptop pauses containers for longer than the default timeouts allow.
  TAILWATER_BROKER_SESSION_TIMEOUT_MS: 3000
  TAILWATER_CONTROLLER_QUORUM_ELECTION_TIMEOUT_MS: 500
  TAILWATER_REPLICA_STALL_TIME_MAX_MS: 1000

services:
  tailwater-1:
    <<: *broker
    environment:
      <<: *environment
      TAILWATER_NODE_ID: 1
      TAILWATER_ADVERTISE: INTERNAL://tailwater-1:19092,HOST://localhost:9092
      TAILWATER_MEMORY: 512MiB
      # For an edge site, add `edge`, mount the file from `tailwater fleet enroll`, and name it in TAILWATER_EDGE_UPSTREAM.
      TAILWATER_SERVICES: ${TAILWATER_SERVICES:-console,registry,http,analytics,mqtt,amqp,redis,grpc,graphql}
      TAILWATER_SERVICES_MEMORY: 1GiB
      TAILWATER_SERVICES_HOSTS: tailwater-1
      TAILWATER_SERVICES_ALLOW_INSECURE: "true"
      TAILWATER_CONSOLE_ALLOW_INSECURE: "true"
      TAILWATER_CONSOLE_MESSAGES: "true"
      TAILWATER_CONSOLE: 0.0.0.0:8080
      TAILWATER_REGISTRY: 0.0.0.0:8081
      TAILWATER_HTTP: 0.0.0.0:8082
      TAILWATER_ANALYTICS: 0.0.0.0:8084
      TAILWATER_ANALYTICS_POSTGRES: 0.0.0.0:5433
      TAILWATER_MQTT: 0.0.0.0:1883
      TAILWATER_AMQP: 0.0.0.0:5672
      TAILWATER_REDIS: 0.0.0.0:6379
      TAILWATER_GRPC: 0.0.0.0:50051
      TAILWATER_GRAPHQL: 0.0.0.0:4000
    mem_limit: 2g
    ports:
      - 127.0.0.1:9092:9092
      - 127.0.0.1:8080:8080
      - 127.0.0.1:8081:8081
      - 127.0.0.1:8082:8082
      - 127.0.0.1:8084:8084
      # Other servers often have these ports.
      - 127.0.0.1:${POSTGRES_PORT:-5433}:5433
      - 127.0.0.1:${MQTT_PORT:-1883}:1883
      - 127.0.0.1:${AMQP_PORT:-5672}:5672
      - 127.0.0.1:${REDIS_PORT:-6379}:6379
      - 127.0.0.1:${GRPC_PORT:-50051}:50051
      - 127.0.0.1:${GRAPHQL_PORT:-4000}:4000
    volumes: ["data-1:/data"]

  tailwater-2:
    <<: *broker
    environment:
      <<: *environment
      TAILWATER_NODE_ID: 2
      TAILWATER_ADVERTISE: INTERNAL://tailwater-2:19092,HOST://localhost:9192
    ports: ["127.0.0.1:9192:9092"]
    volumes: ["data-2:/data"]

  tailwater-3:
    <<: *broker
    environment:
      <<: *environment
      TAILWATER_NODE_ID: 3
      TAILWATER_ADVERTISE: INTERNAL://tailwater-3:19092,HOST://localhost:9292
    ports: ["127.0.0.1:9292:9092"]
    volumes: ["data-3:/data"]

volumes:
  data-1:
  data-2:
  data-3:
