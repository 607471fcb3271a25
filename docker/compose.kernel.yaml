# Beside compose.yaml: the kernel connects this host's programs and containers directly to instances.
#
#   SIDECAR_JOIN=… docker compose --file docker/compose.yaml --file docker/compose.kernel.yaml up --detach
services:
  sidecar:
    # Connections of containers to dead instances are closed, and containers are found by their processes.
    pid: host
    cap_add:
      - SYS_ADMIN # loads the programs, and enters the networks of containers
      - SYS_PTRACE # reads which network a process has
    security_opt:
      # Docker's profile denies writes to /sys/fs/bpf and hides the sockets of the host's processes.
      - apparmor=unconfined
    ulimits:
      # Linux 5.10 counts BPF maps as locked memory. 8 MiB are the default of later kernels, and hold 2,048 services.
      memlock: 8388608
    environment:
      SIDECAR_PROXY: kernel
      SIDECAR_CGROUP: /cgroup
    volumes:
      # The container's own view has no other control groups. With version 1 on the host, use /sys/fs/cgroup/unified.
      - ${CONTROL_GROUPS:-/sys/fs/cgroup}:/cgroup:ro
      # The agent pins its BPF programs here. They outlive a crash and `docker restart --signal SIGUSR1`. `docker stop` removes
      # them, and so do `down` and a recreation: clients then fail until the next agent is ready.
      - /sys/fs/bpf:/sys/fs/bpf
