name: shop
services:
  web:
    image: box
    command: [/busybox, httpd, -f, -p, "80"]
    expose: ["80"]
    labels: { ServicePort_80: "9510", ProxyMode: http, Sticky: cookie, HealthCheck: Tcp }
    depends_on: { db: { condition: service_started }, migrate: { condition: service_completed_successfully } }
  migrate:
    image: box
    command: [/busybox, "true"]
    depends_on: [worker]
  cache:
    image: box
    command: [/busybox, httpd, -f, -p, "6379"]
    expose: ["6379", 53/udp]
    volumes: [entries:/data]
  db:
    image: box
    expose: ["5432"]
    volumes: [rows:/data]
  worker:
    image: box
    command: [/busybox, sleep, "9999"]
    stop_signal: SIGKILL
  admin:
    image: box
    depends_on: { db: { condition: service_healthy } }
volumes: { entries: {}, rows: {} }
