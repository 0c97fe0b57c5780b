# Takes this host out of its Swarm, and removes the networks that Docker leaves behind. It can be repeated.
set -eu
export DOCKER_HOST=unix:///var/run/docker.sock
[ "$(docker info --format '{{.Swarm.LocalNodeState}}')" = inactive ] || docker swarm leave --force

for id in $(docker network ls --quiet --filter scope=swarm) $(docker network ls --quiet --filter 'name=^docker_gwbridge$'); do
  name=$(docker network inspect --format '{{.Name}}' "$id") || continue
  # These endpoints belong to Swarm's load balancers, not to containers.
  for endpoint in gateway_ingress-sbox "$name-endpoint"; do
    docker network disconnect --force "$id" "$endpoint" 2>/dev/null || true
  done
  docker network rm "$id" || ! docker network inspect "$id" >/dev/null ||
    echo "warning: network $name is still in use; run docker network rm $name after the Engine's next restart"
done
