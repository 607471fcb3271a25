# .github/workflows/deploy.yml: replaces awesome-svc on one host after the other, without a failed request.
# Each host has a runner with the name of the host as its label.
name: Deploy awesome-svc
on:
  push:
    tags: ["v*"]
concurrency: awesome-svc # never two deploys at a time
jobs:
  deploy:
    strategy:
      max-parallel: 1
      fail-fast: true # the first failure ends the deploy
      matrix:
        host: [web-01, web-02, web-03]
    runs-on: [self-hosted, "${{ matrix.host }}"]
    env:
      IMAGE: nginx:1.27
    steps:
      - name: Start a new container
        run: |
          # Jobs of `docker compose run` have the label, too.
          docker ps --filter label=ServiceName=awesome-svc \
            --format '{{if ne (.Label "com.docker.compose.oneoff") "True"}}{{.ID}}{{end}}' > old
          docker run --detach --publish-all --restart unless-stopped \
            --label ServiceName=awesome-svc \
            --label ServicePort_80=9530 \
            --label HealthCheck=HttpGet \
            --label 'HealthCheckArgs=http://{{ host }}:{{ tcp 9530 }}/' \
            "$IMAGE" > new

      - name: Wait until every host routes to it
        run: |
          if ! sidecar wait "$(cut -c 1-12 new)" --timeout 60s; then
            docker stop "$(cat new)"
            docker rm "$(cat new)"
            exit 1
          fi

      - name: Remove the old containers
        run: |
          for id in $(cat old); do
            # Exit code 1: the agent has no such instance, as after a crash.
            sidecar drain "$id" --wait || [ $? -eq 1 ]
            docker stop "$id"
            docker rm "$id"
          done
