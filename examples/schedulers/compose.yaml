# On one host:  docker compose up --detach
# In a swarm:   docker stack deploy --compose-file compose.yaml web
version: "3.8"
services:
  awesome-svc:
    image: nginx:1.27
    ports:
      - target: 80
        mode: host # the swarm's own mesh would hide where the container is
    labels:
      ServiceName: awesome-svc
      ServicePort_80: "9530"
      HealthCheck: HttpGet
      HealthCheckArgs: "http://{{ host }}:{{ tcp 9530 }}/"
    stop_grace_period: 30s
    deploy:
      replicas: 2
      update_config:
        order: start-first
        delay: 5s
