# Written by `sidecar compose` for this host. Do not edit or commit it.
# Run the command again after each change of the project.
# sidecar-compose-1: {"project":"shop","services":["cache","web"],"announced":["admin","cache","db","migrate","web"],"doubled":["cache","web"],"stand_ins":{"admin":{"has_check":false,"is_active":true},"db":{"has_check":true,"is_active":true}},"copies":[],"insisted":[]}
services:
  "admin": !override
    cap_drop: ["ALL"]
    entrypoint: ["/sidecar","stand-in","${COMPOSE_PROJECT_NAME}/admin"]
    image: "sidecar-stand-in:1"
    labels: {"SidecarDiscover":"false","SidecarStandIn":"${COMPOSE_PROJECT_NAME}/admin"}
    networks: {"default":{"aliases":["admin.${COMPOSE_PROJECT_NAME}.stand-in"]}}
    pull_policy: "never"
    restart: "unless-stopped"
    security_opt: ["label=disable"]
    sysctls: {"net.ipv4.ip_unprivileged_port_start":"0"}
    userns_mode: "host"
    volumes: [{"bind":{"create_host_path":true},"read_only":true,"source":"/run/alpha/stand-ins","target":"/proxy","type":"bind"}]
  "cache":
    depends_on: {"admin":{"condition":"service_started"},"cache-stand-in":{"condition":"service_started"},"db":{"condition":"service_started"},"web-stand-in":{"condition":"service_started"}}
    external_links: ["admin.${COMPOSE_PROJECT_NAME}.stand-in:admin","db.${COMPOSE_PROJECT_NAME}.stand-in:db","web.${COMPOSE_PROJECT_NAME}.stand-in:web"]
    labels: {"SidecarCompose":"${COMPOSE_PROJECT_NAME}/cache","SidecarComposeServices":"admin,cache,db,migrate,web","SidecarData":"true"}
  "cache-stand-in":
    cap_drop: ["ALL"]
    entrypoint: ["/sidecar","stand-in","${COMPOSE_PROJECT_NAME}/cache","6379/tcp","53/udp"]
    image: "sidecar-stand-in:1"
    labels: {"SidecarDiscover":"false","SidecarStandIn":"${COMPOSE_PROJECT_NAME}/cache","traefik.enable":"false"}
    networks: {"default":{"aliases":["cache.${COMPOSE_PROJECT_NAME}.stand-in"]}}
    pull_policy: "never"
    restart: "unless-stopped"
    security_opt: ["label=disable"]
    sysctls: {"net.ipv4.ip_unprivileged_port_start":"0"}
    userns_mode: "host"
    volumes: [{"bind":{"create_host_path":true},"read_only":true,"source":"/run/alpha/stand-ins","target":"/proxy","type":"bind"}]
  "db": !override
    cap_drop: ["ALL"]
    entrypoint: ["/sidecar","stand-in","${COMPOSE_PROJECT_NAME}/db","5432/tcp"]
    expose: ["5432/tcp"]
    healthcheck: {"interval":"100ms","retries":1,"test":["CMD","/sidecar","stand-in-check"],"timeout":"87600h"}
    image: "sidecar-stand-in:1"
    labels: {"SidecarDiscover":"false","SidecarStandIn":"${COMPOSE_PROJECT_NAME}/db"}
    networks: {"default":{"aliases":["db.${COMPOSE_PROJECT_NAME}.stand-in"]}}
    pull_policy: "never"
    restart: "unless-stopped"
    security_opt: ["label=disable"]
    sysctls: {"net.ipv4.ip_unprivileged_port_start":"0"}
    userns_mode: "host"
    volumes: [{"bind":{"create_host_path":true},"read_only":true,"source":"/run/alpha/stand-ins","target":"/proxy","type":"bind"}]
  "migrate":
    depends_on: {"admin":{"condition":"service_started"},"cache-stand-in":{"condition":"service_started"},"db":{"condition":"service_started"},"web-stand-in":{"condition":"service_started"}}
    external_links: ["admin.${COMPOSE_PROJECT_NAME}.stand-in:admin","cache.${COMPOSE_PROJECT_NAME}.stand-in:cache","db.${COMPOSE_PROJECT_NAME}.stand-in:db","web.${COMPOSE_PROJECT_NAME}.stand-in:web"]
    labels: {"SidecarCompose":"${COMPOSE_PROJECT_NAME}/migrate","SidecarComposeServices":"admin,cache,db,migrate,web","SidecarDiscover":"false"}
  "web":
    depends_on: {"admin":{"condition":"service_started"},"cache-stand-in":{"condition":"service_started"},"web-stand-in":{"condition":"service_started"}}
    external_links: ["admin.${COMPOSE_PROJECT_NAME}.stand-in:admin","cache.${COMPOSE_PROJECT_NAME}.stand-in:cache","db.${COMPOSE_PROJECT_NAME}.stand-in:db"]
    labels: {"SidecarCompose":"${COMPOSE_PROJECT_NAME}/web","SidecarComposeServices":"admin,cache,db,migrate,web"}
  "web-stand-in":
    cap_drop: ["ALL"]
    entrypoint: ["/sidecar","stand-in","${COMPOSE_PROJECT_NAME}/web","80/tcp"]
    image: "sidecar-stand-in:1"
    labels: {"SidecarDiscover":"false","SidecarStandIn":"${COMPOSE_PROJECT_NAME}/web","traefik.enable":"false"}
    networks: {"default":{"aliases":["web.${COMPOSE_PROJECT_NAME}.stand-in"]}}
    pull_policy: "never"
    restart: "unless-stopped"
    security_opt: ["label=disable"]
    sysctls: {"net.ipv4.ip_unprivileged_port_start":"0"}
    userns_mode: "host"
    volumes: [{"bind":{"create_host_path":true},"read_only":true,"source":"/run/alpha/stand-ins","target":"/proxy","type":"bind"}]
