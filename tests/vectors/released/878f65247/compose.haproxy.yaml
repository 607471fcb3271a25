# Two containers on one host: the agent, and HAProxy with the companion that configures it. HAProxy keeps serving while the
# agent's container is replaced. It serves only containers that publish their ports.
#
#   SIDECAR_JOIN=… docker compose --file docker/compose.haproxy.yaml up --detach
#
# A stopped agent is expected back. To take the host out of its cluster, send the agent SIGTERM first:
#
#   docker kill --signal SIGTERM sidecar && docker wait sidecar
#   docker compose --file docker/compose.haproxy.yaml down --volumes
services:
  sidecar:
    image: sidecar
    container_name: sidecar
    network_mode: host
    restart: unless-stopped
    stop_signal: SIGUSR1 # keeps this host's services in all routes while the container is replaced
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
      - KILL # stops HAProxy's old workers after a reload
volumes:
  state:
