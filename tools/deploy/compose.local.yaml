# A cluster for development, and an application that uses it:
#
#     docker compose -f tools/deploy/compose.local.yaml up
#
# The nodes tell clients to connect to 127.0.0.1. That is right for programs on your machine, and for
# the application, too, since it shares the network of the cluster.
services:
  cluster:
    image: clustrio
    build:
      context: ../..
      dockerfile: tools/deploy/Dockerfile
    ports:
      - "127.0.0.1:7001-7006:7001-7006"
      # The live page; the log of this service has its address.
      - "127.0.0.1:7080:7080"
      # The ports of the application belong here, too.
    healthcheck:
      test: ["CMD", "clustrio", "cluster", "check", "127.0.0.1:7001"]
      interval: 5s
      timeout: 30s
      start_period: 30s

  # Put your own in its place.
  application:
    image: clustrio
    network_mode: "service:cluster"
    depends_on:
      cluster:
        condition: service_healthy
    environment:
      REDIS_URL: redis://127.0.0.1:7001
    command: ["clustrio", "cli", "SET", "greeting", "hello from the application"]
