# An agent that cannot command the Docker engine: a HAProxy between the two lets it read, and nothing else. Whoever has
# the engine's own socket is root on the host.
#
#   SIDECAR_JOIN=… docker compose --file docker/compose.yaml --file docker/compose.filter.yaml up --detach
services:
  sidecar:
    environment:
      DOCKER_URL: unix:///run/engine/docker.sock
    volumes:
      - /dev/null:/var/run/docker.sock # in place of the engine's own socket, which compose.yaml mounts
      - /dev/null:/host/proc:ro # the host's /proc would lead to the files of the filter, and so to that socket
      - engine:/run/engine
  engine:
    image: haproxy:3.2
    network_mode: none
    restart: unless-stopped
    user: root
    read_only: true
    cap_drop: [ALL]
    volumes:
      - ./engine-filter.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro
      - ${DOCKER_SOCKET:-/var/run/docker.sock}:/var/run/docker.sock
      - engine:/run/engine
volumes:
  engine:
