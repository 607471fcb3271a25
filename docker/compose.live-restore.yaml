# For engines with live-restore: the agent follows the engine over its restarts. It has the directory of the engine's
# socket mounted, not the socket, which each start of the engine replaces.
#
#   SIDECAR_JOIN=… docker compose --file docker/compose.yaml --file docker/compose.live-restore.yaml up --detach
services:
  sidecar:
    environment:
      DOCKER_URL: unix:///host/run/docker.sock
    volumes:
      - /run:/host/run:ro,rslave # releases what other containers have mounted there when they end
