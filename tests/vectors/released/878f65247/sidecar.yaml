name: shop
files: [compose.yaml]
env_files: [production.env]
profiles: [tools]
environment: [RELEASE, UNSET]
include: [assets]
exclude: [notes]
x-front: &front [web, admin]
hosts:
  one: *front
  root@two: [db]
services:
  web: { http: true, ingress: true }
  admin: { direct: true, data: false }
  db: { data: true }
