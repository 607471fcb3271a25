#!/bin/sh
# Replaces the containers of awesome-svc on this host, one after the other and without a failed request:
#   deploy.sh IMAGE [NUMBER]
set -eu

image=$1
number=${2:-1}

# Takes a container out of the routes of all hosts, and removes it.
retire() {
  sidecar drain "$1" --wait
  docker stop "$1"
  docker rm "$1"
}

old=$(docker ps --quiet --filter label=ServiceName=awesome-svc)
while [ "$number" -gt 0 ]; do
  number=$((number - 1))
  new=$(docker run --detach --publish-all --restart unless-stopped \
    --label ServiceName=awesome-svc \
    --label ServicePort_80=9530 \
    --label HealthCheck=HttpGet \
    --label 'HealthCheckArgs=http://{{ host }}:{{ tcp 9530 }}/' \
    "$image")

  # Sidecar knows a container by the first 12 characters of its ID, as `docker ps` shows it.
  if ! sidecar wait "$(printf %.12s "$new")" --timeout 60s; then
    echo "the old containers stay" >&2
    # It would get traffic if it became healthy later, and the next run would take it for an old one.
    docker stop "$new"
    docker rm "$new"
    exit 1
  fi

  # One old container leaves for each new one.
  for id in $old; do
    retire "$id"
    break
  done
  old=$(echo "$old" | tail -n +2)
done

for id in $old; do
  retire "$id"
done
