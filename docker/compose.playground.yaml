# Three hosts on one machine, also on a Mac: each is a container with an agent, which announces a sample service.
#
#   docker compose --file docker/compose.playground.yaml up
#
# The first start builds the image, which takes up to 20 minutes on two cores.
#
# The page is at http://localhost:7777, the service at http://localhost:9500. Fail an instance's check, and watch it leave the routes:
#
#   curl -X POST 'http://localhost:8082/health?status=500'
x-agent: &agent
  image: sidecar
  environment:
    SIDECAR_CLUSTER_NAME: playground
    SIDECAR_SEEDS: host1,host2,host3
    SIDECAR_DISCOVERY: static
    # All addresses, so that published ports lead to the services.
    SIDECAR_BIND_IP: ""
  volumes:
    - ./playground.json:/sidecar/static.json:ro
services:
  host1:
    <<: *agent
    hostname: host1
    ports: ["127.0.0.1:7777:7777", "127.0.0.1:9500:9500"]
    links: ["hello1:hello"] # the name in playground.json
  host2:
    <<: *agent
    hostname: host2
    ports: ["127.0.0.1:7778:7777", "127.0.0.1:9501:9500"]
    links: ["hello2:hello"]
  host3:
    <<: *agent
    hostname: host3
    ports: ["127.0.0.1:7779:7777", "127.0.0.1:9502:9500"]
    links: ["hello3:hello"]
  hello1:
    image: sidecar
    build: .. # for all six containers, if the image is missing
    command: [sample-service, --listen, "0.0.0.0:8080", --name, hello from host1]
    ports: ["127.0.0.1:8081:8080"]
  hello2:
    image: sidecar
    command: [sample-service, --listen, "0.0.0.0:8080", --name, hello from host2]
    ports: ["127.0.0.1:8082:8080"]
  hello3:
    image: sidecar
    command: [sample-service, --listen, "0.0.0.0:8080", --name, hello from host3]
    ports: ["127.0.0.1:8083:8080"]
