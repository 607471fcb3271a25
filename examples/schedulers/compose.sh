#!/bin/sh
# Replaces the containers of awesome-svc in compose.yaml without a failed request, as `docker compose up` would stop the old
# ones first. Run it in the directory of the file, after a change of its image.
set -eu

compose=${COMPOSE:-docker compose}

# Lists the replicas, running or not, by the short IDs that Sidecar knows. Jobs of `docker compose run` are none.
replicas() {
  ids=$($compose ps --all --quiet awesome-svc) || exit
  for id in $ids; do
    docker ps --all --quiet --filter "id=$id" --filter label=com.docker.compose.oneoff=False
  done
}

# Takes a container out of the routes of all hosts, and removes it.
retire() {
  # Exit code 1: the agent has no such instance, as after a crash.
  sidecar drain "$1" --wait || [ $? -eq 1 ]
  docker stop "$1"
  docker rm "$1"
}

# Removes the new containers, which the next run would take for old ones.
give_up() {
  echo "the old containers stay" >&2
  for failed in $new; do
    retire "$failed" || true
  done
  exit 1
}

# The number of replicas in the file. That of the containers may be doubled, after a cancelled run.
wanted() {
  settings=$($compose config)
  echo "$settings" | awk '
    /^(  )?[^ ]/ { inside = $1 == "awesome-svc:" }
    inside && ($1 == "replicas:" || $1 == "scale:") { number = $2 }
    END { print number == "" ? 1 : number }'
}

number=$(wanted)
old=$(replicas)
if [ -z "$old" ]; then
  $compose up --detach
  for id in $(replicas); do
    sidecar wait "$id" --timeout 60s
  done
  exit
fi

# Compose would start stopped replicas of the old image, too.
$compose up --no-start --no-deps --no-recreate --scale awesome-svc=$(($(echo "$old" | wc -w) + number)) awesome-svc
new=$(replicas | grep -vF "$old")

# By ID, as other hosts may have healthy containers of the service, too.
for id in $new; do
  docker start "$id" || give_up
  sidecar wait "$id" --timeout 60s || give_up
done

for id in $old; do
  retire "$id"
done
