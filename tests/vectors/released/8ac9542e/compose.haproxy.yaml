# Two containers on one host: the agent, and a HAProxy that a companion drives by what the agent tells it. Either can be
# replaced without the other.
#
#   SIDECAR_JOIN=… docker compose --file docker/compose.haproxy.yaml up --detach
services:
  sidecar:
    image: sidecar
    container_name: sidecar
    network_mode: host
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    environment:
      SIDECAR_JOIN:
      SIDECAR_SEEDS:
      SIDECAR_CLUSTER_NAME:
      SIDECAR_PROXY: none
    volumes:
      - ${DOCKER_SOCKET:-/var/run/docker.sock}:/var/run/docker.sock
      - /proc:/host/proc:ro # shows the ports at which the services of Compose projects listen
      - state:/var/lib/sidecar
  haproxy:
    image: sidecar:haproxy
    container_name: sidecar-haproxy
    command: [haproxy-api, --follow, "127.0.0.1:7777"]
    network_mode: host
    restart: unless-stopped
    cap_drop: [ALL]
    cap_add:
      - NET_ADMIN # puts the bind address on the loopback interface
      - NET_BIND_SERVICE # for service ports below 1024
      - SETUID # HAProxy runs as a user of its own
      - SETGID
volumes:
  state:
