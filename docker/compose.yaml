# An agent on this host. The same command on every host:
#
#   docker compose --file docker/compose.yaml up --detach
#
# Then run `docker exec sidecar sidecar invite` on one host, and `docker exec sidecar sidecar join LINE` on the next.
# Or keep the line of `sidecar join-token` as SIDECAR_JOIN in the file .env beside this one, with mode 600. In a trusted
# network, SIDECAR_SEEDS=10.0.0.1 in its place starts a cluster without encryption.
services:
  sidecar:
    image: sidecar
    container_name: sidecar # for `docker exec sidecar sidecar services`
    # Gossip, checks and the bind address are the host's.
    network_mode: host
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    cap_add:
      - NET_ADMIN # puts the bind address on the loopback interface
      # - BPF # leaves the numbers of TCP service ports to the host's programs; Docker 20.10 does not know it
      - NET_BIND_SERVICE # for service ports below 1024
    environment:
      SIDECAR_JOIN:
      SIDECAR_SEEDS:
      SIDECAR_CLUSTER_NAME:
    volumes:
      - ${DOCKER_SOCKET:-/var/run/docker.sock}:/var/run/docker.sock
      - /proc:/host/proc:ro # shows the ports at which the services of Compose projects listen
      - state:/var/lib/sidecar
volumes:
  state:
