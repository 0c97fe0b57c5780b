# Prints the Engine's name and Swarm node id, and the containers that `docker swarm leave` would disconnect: it does that
# on every attachable network, also on a bridge. Changes nothing.
set -eu
export DOCKER_HOST=unix:///var/run/docker.sock
docker info --format 'host={{.Name}}={{.Swarm.NodeID}}'
docker network ls --quiet --filter scope=local |
  xargs docker network inspect --format '{{if .Attachable}}{{range .Containers}}attached={{println .Name}}{{end}}{{end}}'
