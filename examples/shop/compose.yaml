# A small shop that knows nothing of sidecar. It runs on one host with `docker compose up -d`, and on several as
# docs/start/compose-tutorial.md shows. This places an order, which passes api, redis and worker on its way to db:
#
#   curl http://localhost:8080/cgi-bin/order
#
# For a staging copy, see docs/guides/releases.md. The variable PORT sets the published port.
name: shop

x-database-client: &database-client
  image: postgres:15
  environment: { PGHOST: db, PGUSER: postgres, PGPASSWORD: "${PASSWORD:-example}" }
  # The image declares a volume, which a client does not need.
  tmpfs: [/var/lib/postgresql/data]
  networks: [back]

x-web-server: &web-server
  image: busybox:1.36
  command: [httpd, -f, -h, /www]
  stop_grace_period: 1s
  restart: unless-stopped

services:
  web:
    <<: *web-server
    volumes: ["./web:/www:ro"]
    ports: ["${PORT:-8080}:80"]
    networks: [front]
    depends_on: [api]

  api:
    <<: *web-server
    environment: { RELEASE: "${RELEASE:-1}" }
    volumes: ["./api:/www:ro"]
    expose: ["80"]
    networks: [front, back]
    depends_on: [redis]

  worker:
    <<: *database-client
    command: [bash, /worker]
    volumes: ["./worker:/worker:ro"]
    restart: unless-stopped
    stop_grace_period: 1s
    depends_on:
      migrate: { condition: service_completed_successfully }
      redis: { condition: service_started }

  migrate:
    <<: *database-client
    command: [psql, -c, "create table if not exists orders (origin text)"]
    depends_on:
      db: { condition: service_healthy }

  report:
    <<: *database-client
    command: [psql, -Atc, "select count(*) from orders"]
    profiles: [tools]

  db:
    image: postgres:15
    environment: { POSTGRES_PASSWORD: "${PASSWORD:-example}" }
    volumes: ["orders:/var/lib/postgresql/data"]
    healthcheck: { test: [CMD, pg_isready, -h, 127.0.0.1], interval: 3s, start_period: 2m }
    networks: [back]
    restart: unless-stopped

  redis:
    image: redis:7
    networks: [back]
    restart: unless-stopped

networks:
  front:
  back: { internal: true }

volumes:
  orders:
