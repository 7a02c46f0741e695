# A cluster for development, and an application that uses it:
#
#     docker compose -f tools/deploy/compose.local.yaml up
#
# The nodes announce 127.0.0.1 to clients. This works for programs on your machine, and also for
# the application container, because it shares the cluster's network namespace.
services:
  cluster:
    image: clustrio
    build:
      context: ../..
      dockerfile: tools/deploy/Dockerfile
    ports:
      - "127.0.0.1:7001-7006:7001-7006"
      # The live page. Its full URL is printed in this service's log.
      - "127.0.0.1:7080:7080"
      # Publish your application's ports here as well.
    healthcheck:
      test: ["CMD", "clustrio", "cluster", "check", "127.0.0.1:7001"]
      # Each check sends a request to every slot, which would clutter MONITOR and the live page.
      interval: 10m
      start_interval: 2s
      timeout: 30s
      start_period: 2m

  # Replace this with your own application.
  application:
    image: clustrio
    network_mode: "service:cluster"
    depends_on:
      cluster:
        condition: service_healthy
    environment:
      REDIS_URL: redis://127.0.0.1:7001
    command: ["clustrio", "cli", "SET", "greeting", "hello from the application"]
