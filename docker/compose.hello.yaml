# A service to try the agent with. The same command on every host, with the line that `sidecar join-token` prints:
#
#   export SIDECAR_JOIN=…
#   docker compose --file docker/compose.yaml --file docker/compose.hello.yaml up --detach
#
# Then `curl http://192.168.168.168:9500/` on any of them is answered by all in turn.
services:
  hello:
    image: sidecar
    command: [sample-service, --listen, "0.0.0.0:80"]
    ports: ["80"]
    labels:
      SidecarDiscover: "true" # which the image says no to
      ServiceName: hello
      ServicePort_80: "9500"
      HealthCheck: HttpGet
      HealthCheckArgs: "http://{{ host }}:{{ tcp 9500 }}/health"
