# .gitlab-ci.yml: replaces awesome-svc on one host after the other, without a failed request.
# Each host has a shell runner with the name of the host as its tag.
.deploy:
  stage: deploy
  resource_group: awesome-svc # never two jobs at a time, not even of different pipelines
  variables:
    IMAGE: nginx:1.27
  script:
    - |
      # Jobs of `docker compose run` have the label, too.
      old=$(docker ps --filter label=ServiceName=awesome-svc \
        --format '{{if ne (.Label "com.docker.compose.oneoff") "True"}}{{.ID}}{{end}}')
    - |
      new=$(docker run --detach --publish-all --restart unless-stopped \
        --label ServiceName=awesome-svc \
        --label ServicePort_80=9530 \
        --label HealthCheck=HttpGet \
        --label 'HealthCheckArgs=http://{{ host }}:{{ tcp 9530 }}/' \
        "$IMAGE")
    - |
      if ! sidecar wait "$(echo "$new" | cut -c 1-12)" --timeout 60s; then
        docker stop "$new"
        docker rm "$new"
        exit 1
      fi
    - |
      for id in $old; do
        # Exit code 1: the agent has no such instance, as after a crash.
        sidecar drain "$id" --wait || [ $? -eq 1 ]
        docker stop "$id"
        docker rm "$id"
      done

# Each host needs the one before, so the first failure ends the deploy. The jobs of a matrix would all run.
web-01:
  extends: .deploy
  tags: [web-01]
web-02:
  extends: .deploy
  tags: [web-02]
  needs: [web-01]
web-03:
  extends: .deploy
  tags: [web-03]
  needs: [web-02]
