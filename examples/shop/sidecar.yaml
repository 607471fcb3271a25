# `sidecar up` releases the shop on these hosts, which are destinations of ssh. See docs/guides/your-project.md.
hosts:
  web-01: [web, api, worker]
  web-02: [api, db, redis]
services:
  web: { http: true, ingress: true }
  api: { http: true }
  redis: { data: false }
