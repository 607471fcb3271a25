# .github/workflows/deploy.yml: releases a Compose project on one host after the other, without a failed request.
# Each host has a runner with the name of the host as its label. The Compose file has a `name:`.
name: Deploy the shop
on:
  push:
    branches: [main]
concurrency: shop # never two releases at a time
jobs:
  deploy:
    strategy:
      max-parallel: 1
      fail-fast: true # the first failure ends the release
      matrix:
        include:
          - { host: db-01, services: db redis }
          - { host: web-01, services: web api worker }
          - { host: web-02, services: web api worker }
    runs-on: [self-hosted, "${{ matrix.host }}"]
    steps:
      - uses: actions/checkout@v7
        with:
          clean: false # keeps .env, and data in the project's directory
      - run: sidecar deploy ${{ matrix.services }} --http web,api
