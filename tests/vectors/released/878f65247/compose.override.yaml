# Written by `sidecar compose` for this host. Do not edit or commit it.
# Run the command again after each change of the project.
# sidecar-compose-1: {"project":"shop","directory":"/tmp/tmpmua_1ftv","files":["compose.yaml"],"services":["cache","web","worker"],"announced":["admin","cache","db","migrate","web","worker"],"doubled":["admin","cache","db","web","worker"],"stand_ins":{"admin":{"has_check":false,"is_active":true},"db":{"has_check":true,"is_active":true}},"guesses":{"cache":{},"migrate":{},"web":{},"worker":{}},"copies":[],"profiles":[],"is_passed":false,"usages":[{"service":"cache","path":"/data","place":{"volume":"shop_entries"},"since":"2027-01-09T15:27:45.321040125Z","is_former":false}],"insisted":[]}
services:
  "admin": !override
    cap_drop: ["ALL"]
    depends_on: {"admin-stand-in":{"condition":"service_started"}}
    entrypoint: ["/sidecar","stand-in","${COMPOSE_PROJECT_NAME}/admin"]
    image: "sidecar-stand-in-never-pull:made-by-sidecar-compose-2"
    labels: {"SidecarDiscover":"false","SidecarStandIn":"${COMPOSE_PROJECT_NAME}/admin"}
    networks: {"default":{"aliases":[]}}
    pull_policy: "never"
    restart: "unless-stopped"
    security_opt: ["label=disable"]
    stop_grace_period: "15s"
    sysctls: {"net.ipv4.ip_unprivileged_port_start":"0"}
    userns_mode: "host"
    volumes: [{"bind":{"create_host_path":true},"read_only":true,"source":"/run/alpha/stand-ins","target":"/proxy","type":"bind"}]
  "admin-stand-in":
    cap_drop: ["ALL"]
    entrypoint: ["/sidecar","stand-in","${COMPOSE_PROJECT_NAME}/admin"]
    image: "sidecar-stand-in-never-pull:made-by-sidecar-compose-2"
    labels: {"SidecarDiscover":"false","SidecarStandIn":"${COMPOSE_PROJECT_NAME}/admin","traefik.enable":"false"}
    networks: {"default":{"aliases":["admin.${COMPOSE_PROJECT_NAME}.stand-in","admin.by-name.${COMPOSE_PROJECT_NAME}.stand-in"]}}
    pull_policy: "never"
    restart: "unless-stopped"
    security_opt: ["label=disable"]
    stop_grace_period: "15s"
    sysctls: {"net.ipv4.ip_unprivileged_port_start":"0"}
    userns_mode: "host"
    volumes: [{"bind":{"create_host_path":true},"read_only":true,"source":"/run/alpha/stand-ins","target":"/proxy","type":"bind"}]
  "cache":
    depends_on: {"admin":{"condition":"service_started"},"admin-stand-in":{"condition":"service_started"},"cache-stand-in":{"condition":"service_started"},"db":{"condition":"service_started"},"db-stand-in":{"condition":"service_started"},"web-stand-in":{"condition":"service_started"},"worker-stand-in":{"condition":"service_started"}}
    external_links: ["admin.by-name.${COMPOSE_PROJECT_NAME}.stand-in:admin","db.by-name.${COMPOSE_PROJECT_NAME}.stand-in:db","web.by-name.${COMPOSE_PROJECT_NAME}.stand-in:web","worker.by-name.${COMPOSE_PROJECT_NAME}.stand-in:worker"]
    labels: {"SidecarCompose":"${COMPOSE_PROJECT_NAME}/cache","SidecarComposeServices":"admin,cache,db,migrate,web,worker","SidecarData":"true"}
  "cache-stand-in":
    cap_drop: ["ALL"]
    entrypoint: ["/sidecar","stand-in","${COMPOSE_PROJECT_NAME}/cache","6379/tcp","53/udp"]
    image: "sidecar-stand-in-never-pull:made-by-sidecar-compose-2"
    labels: {"SidecarDiscover":"false","SidecarStandIn":"${COMPOSE_PROJECT_NAME}/cache","traefik.enable":"false"}
    networks: {"default":{"aliases":["cache.${COMPOSE_PROJECT_NAME}.stand-in","cache.by-name.${COMPOSE_PROJECT_NAME}.stand-in"]}}
    pull_policy: "never"
    restart: "unless-stopped"
    security_opt: ["label=disable"]
    stop_grace_period: "15s"
    sysctls: {"net.ipv4.ip_unprivileged_port_start":"0"}
    userns_mode: "host"
    volumes: [{"bind":{"create_host_path":true},"read_only":true,"source":"/run/alpha/stand-ins","target":"/proxy","type":"bind"}]
  "db": !override
    cap_drop: ["ALL"]
    depends_on: {"db-stand-in":{"condition":"service_started"}}
    entrypoint: ["/sidecar","stand-in","${COMPOSE_PROJECT_NAME}/db","5432/tcp"]
    expose: ["5432/tcp"]
    healthcheck: {"interval":"100ms","retries":3,"test":["CMD","/sidecar","stand-in-check"],"timeout":"87600h"}
    image: "sidecar-stand-in-never-pull:made-by-sidecar-compose-2"
    labels: {"SidecarDiscover":"false","SidecarStandIn":"${COMPOSE_PROJECT_NAME}/db"}
    networks: {"default":{"aliases":[]}}
    pull_policy: "never"
    restart: "unless-stopped"
    security_opt: ["label=disable"]
    stop_grace_period: "15s"
    sysctls: {"net.ipv4.ip_unprivileged_port_start":"0"}
    userns_mode: "host"
    volumes: [{"bind":{"create_host_path":true},"read_only":true,"source":"/run/alpha/stand-ins","target":"/proxy","type":"bind"}]
  "db-stand-in":
    cap_drop: ["ALL"]
    entrypoint: ["/sidecar","stand-in","${COMPOSE_PROJECT_NAME}/db","5432/tcp"]
    image: "sidecar-stand-in-never-pull:made-by-sidecar-compose-2"
    labels: {"SidecarDiscover":"false","SidecarStandIn":"${COMPOSE_PROJECT_NAME}/db","traefik.enable":"false"}
    networks: {"default":{"aliases":["db.${COMPOSE_PROJECT_NAME}.stand-in","db.by-name.${COMPOSE_PROJECT_NAME}.stand-in"]}}
    pull_policy: "never"
    restart: "unless-stopped"
    security_opt: ["label=disable"]
    stop_grace_period: "15s"
    sysctls: {"net.ipv4.ip_unprivileged_port_start":"0"}
    userns_mode: "host"
    volumes: [{"bind":{"create_host_path":true},"read_only":true,"source":"/run/alpha/stand-ins","target":"/proxy","type":"bind"}]
  "migrate-lock":
    cap_drop: ["ALL"]
    depends_on: {"admin":{"condition":"service_started"},"admin-stand-in":{"condition":"service_started"},"cache-stand-in":{"condition":"service_started"},"db":{"condition":"service_started"},"db-stand-in":{"condition":"service_started"},"web-stand-in":{"condition":"service_started"},"worker":{"condition":"service_started","required":true},"worker-stand-in":{"condition":"service_started"}}
    entrypoint: ["/sidecar","stand-in-lock","${COMPOSE_PROJECT_NAME}/migrate","${COMPOSE_PROJECT_NAME}/worker"]
    image: "sidecar-stand-in-never-pull:made-by-sidecar-compose-2"
    labels: {"SidecarDiscover":"false","SidecarStandIn":"${COMPOSE_PROJECT_NAME}/migrate"}
    network_mode: "none"
    pull_policy: "never"
    restart: "no"
    security_opt: ["label=disable"]
    sysctls: {"net.ipv4.ip_unprivileged_port_start":"0"}
    userns_mode: "host"
    volumes: [{"bind":{"create_host_path":true},"read_only":true,"source":"/run/alpha/stand-ins","target":"/proxy","type":"bind"}]
  "migrate":
    depends_on: {"admin":{"condition":"service_started"},"admin-stand-in":{"condition":"service_started"},"cache-stand-in":{"condition":"service_started"},"db":{"condition":"service_started"},"db-stand-in":{"condition":"service_started"},"migrate-lock":{"condition":"service_completed_successfully","restart":true},"web-stand-in":{"condition":"service_started"},"worker-stand-in":{"condition":"service_started"}}
    external_links: ["admin.by-name.${COMPOSE_PROJECT_NAME}.stand-in:admin","cache.by-name.${COMPOSE_PROJECT_NAME}.stand-in:cache","db.by-name.${COMPOSE_PROJECT_NAME}.stand-in:db","web.by-name.${COMPOSE_PROJECT_NAME}.stand-in:web","worker.by-name.${COMPOSE_PROJECT_NAME}.stand-in:worker"]
    labels: {"SidecarCompose":"${COMPOSE_PROJECT_NAME}/migrate","SidecarComposeJob":"${COMPOSE_PROJECT_NAME}/worker","SidecarComposeServices":"admin,cache,db,migrate,web,worker","SidecarDiscover":"false"}
  "web":
    depends_on: {"admin":{"condition":"service_started"},"admin-stand-in":{"condition":"service_started"},"cache-stand-in":{"condition":"service_started"},"db-stand-in":{"condition":"service_started"},"web-stand-in":{"condition":"service_started"},"worker-stand-in":{"condition":"service_started"}}
    external_links: ["admin.by-name.${COMPOSE_PROJECT_NAME}.stand-in:admin","cache.by-name.${COMPOSE_PROJECT_NAME}.stand-in:cache","db.by-name.${COMPOSE_PROJECT_NAME}.stand-in:db","worker.by-name.${COMPOSE_PROJECT_NAME}.stand-in:worker"]
    labels: {"SidecarCompose":"${COMPOSE_PROJECT_NAME}/web","SidecarComposeServices":"admin,cache,db,migrate,web,worker"}
  "web-stand-in":
    cap_drop: ["ALL"]
    entrypoint: ["/sidecar","stand-in","${COMPOSE_PROJECT_NAME}/web","80/tcp"]
    image: "sidecar-stand-in-never-pull:made-by-sidecar-compose-2"
    labels: {"SidecarDiscover":"false","SidecarStandIn":"${COMPOSE_PROJECT_NAME}/web","traefik.enable":"false"}
    networks: {"default":{"aliases":["web.${COMPOSE_PROJECT_NAME}.stand-in","web.by-name.${COMPOSE_PROJECT_NAME}.stand-in"]}}
    pull_policy: "never"
    restart: "unless-stopped"
    security_opt: ["label=disable"]
    stop_grace_period: "15s"
    sysctls: {"net.ipv4.ip_unprivileged_port_start":"0"}
    userns_mode: "host"
    volumes: [{"bind":{"create_host_path":true},"read_only":true,"source":"/run/alpha/stand-ins","target":"/proxy","type":"bind"}]
  "worker":
    depends_on: {"admin":{"condition":"service_started"},"admin-stand-in":{"condition":"service_started"},"cache-stand-in":{"condition":"service_started"},"db":{"condition":"service_started"},"db-stand-in":{"condition":"service_started"},"web-stand-in":{"condition":"service_started"},"worker-stand-in":{"condition":"service_started"}}
    external_links: ["admin.by-name.${COMPOSE_PROJECT_NAME}.stand-in:admin","cache.by-name.${COMPOSE_PROJECT_NAME}.stand-in:cache","db.by-name.${COMPOSE_PROJECT_NAME}.stand-in:db","web.by-name.${COMPOSE_PROJECT_NAME}.stand-in:web"]
    labels: {"SidecarCompose":"${COMPOSE_PROJECT_NAME}/worker","SidecarComposeServices":"admin,cache,db,migrate,web,worker"}
  "worker-stand-in":
    cap_drop: ["ALL"]
    entrypoint: ["/sidecar","stand-in","${COMPOSE_PROJECT_NAME}/worker"]
    image: "sidecar-stand-in-never-pull:made-by-sidecar-compose-2"
    labels: {"SidecarDiscover":"false","SidecarStandIn":"${COMPOSE_PROJECT_NAME}/worker","traefik.enable":"false"}
    networks: {"default":{"aliases":["worker.${COMPOSE_PROJECT_NAME}.stand-in","worker.by-name.${COMPOSE_PROJECT_NAME}.stand-in"]}}
    pull_policy: "never"
    restart: "unless-stopped"
    security_opt: ["label=disable"]
    stop_grace_period: "15s"
    sysctls: {"net.ipv4.ip_unprivileged_port_start":"0"}
    userns_mode: "host"
    volumes: [{"bind":{"create_host_path":true},"read_only":true,"source":"/run/alpha/stand-ins","target":"/proxy","type":"bind"}]
