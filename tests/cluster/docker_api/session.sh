# A docker CLI session that runs unchanged on a one-node Swarm and on a one-node Shoal cluster.
# Prints each command with its output and exit code, without ids, times and the host's own name and address.
cd /root
docker events --filter scope=swarm >events \
  --format '{{.Type}} {{.Action}} {{.Actor.Attributes.name}} {{index .Actor.Attributes "replicas.new"}}' &
events=$!

# Two differences are intended. Swarm attaches the network `bridge`, which Shoal accepts with a warning. And Shoal shows
# an unset order or failure action as `auto`, where Swarm shows its default.
normalise() {
  sed -E -e "s/\b$(hostname)\b/HOST/g" -e 's/\b[0-9a-z]{25}\b/ID/g' -e 's/rpc error: code = [A-Za-z]+ desc = //' \
    -e 's/(Less than a second|About a minute|[0-9]+ (second|minute)s?) ago/AGO/g' -e 's/[[:space:]]+/ /g' -e 's/ $//' \
    -e '/^the network bridge has no effect/d' -e 's/On failure: auto$/On failure: pause/' -e 's/ order: auto$/ order: stop-first/'
}

run() {
  echo "\$ $1"
  sh -c "$1" >out 2>&1
  code=$?
  normalise <out
  [ $code = 0 ] || echo "exit $code"
}

# Runs a command with progress bars, and prints only the last state that it reported, and its last line.
progress() {
  run "$1 >bars 2>&1; code=\$?; grep '^overall progress: [0-9]\|^job progress' bars | tail -n 1; tail -n 1 bars; exit \$code" |
    sed "1s/ >bars.*//"
}

# The wording of errors differs, so only the exit code counts.
fails() {
  run "$1 >/dev/null 2>&1"
}

quick='--no-resolve-image --update-monitor 1s --rollback-monitor 1s --restart-delay 100ms'

run "docker info --format '{{.Swarm.LocalNodeState}} {{.Swarm.ControlAvailable}} {{.Swarm.Nodes}} {{.Swarm.Managers}}'"
run "docker node ls --format '{{.Self}} {{.Hostname}} {{.Status}} {{.Availability}} {{.ManagerStatus}} {{.EngineVersion}}'"
run "docker node update --label-add zone=a --label-add old=1 \$(hostname)"
run "docker node update --label-rm old \$(hostname)"
run "docker node inspect self --format '{{json .Spec}} {{json .Description.Platform}} {{.Status.State}}'"
run "docker node ls -q --filter node.label=zone=a --filter role=manager"
run "docker node ls -q --filter node.label=zone=b"

run "docker swarm update --task-history-limit 3 --dispatcher-heartbeat 4s"
run "docker info --format '{{json .Swarm.Cluster.Spec.Orchestration}} {{.Swarm.Cluster.Spec.Dispatcher.HeartbeatPeriod}}'"
run "docker swarm join-token -q worker >token; docker swarm join-token -q --rotate worker | grep -cvFf token"
run "docker swarm update --autolock >/dev/null; docker swarm unlock-key -q | grep -c KEY; docker swarm update --autolock=false"

run "echo hunter2 | docker secret create --label tier=db key -"
run "echo 'hello' | docker config create --template-driver golang motd -"
run "docker secret inspect key --format '{{json .Spec}}'"
run "docker config inspect motd --format '{{json .Spec}}'"
run "docker secret ls --filter label=tier=db --format '{{.Name}} {{.Labels}}'"
run "docker config ls --filter name=mo --format '{{.Name}}'"
fails "echo again | docker secret create key -"
run "docker network create --driver overlay --label tier=front --subnet 10.200.0.0/24 front"
run "docker network create --driver overlay --label old=1 unused"
run "docker network prune --force --filter label=old --filter until=1h"
run "docker network prune --force --filter label=old"
run "docker network ls --filter driver=overlay --format '{{.Name}} {{.Driver}} {{.Scope}} {{.Labels}}'"
run "docker network inspect front --format '{{.Scope}} {{.Ingress}} {{(index .IPAM.Config 0).Subnet}}'"

progress "docker service create --name web --replicas 2 $quick --network front --secret key --config motd -e A=1 \
--label team=shop --limit-memory 64M --constraint node.labels.zone==a --mount type=tmpfs,dst=/cache -p 8080:8000 \
--health-interval 500ms shoal/web:1"
run "docker service ls --format '{{.Name}} {{.Mode}} {{.Replicas}} {{.Image}} {{.Ports}}'"
run "docker service inspect --pretty web"
run "docker service ps web --format '{{.Name}} {{.Image}} {{.Node}} {{.DesiredState}} {{.CurrentState}}'"
run "docker service ps web --format '{{.ID}}' | xargs docker inspect --format '{{.Slot}}'"
fails "docker secret rm key"
fails "docker network rm front"
fails "docker service create -d --name web shoal/idle:1"
fails "docker service inspect nope"
fails "docker service ls --filter zork=1"
progress "docker service scale web=3"
progress "docker service update --no-resolve-image --update-parallelism 0 --image shoal/web:2 web"
versions="{{.Spec.TaskTemplate.ContainerSpec.Image}} {{.Spec.Mode.Replicated.Replicas}} {{.UpdateStatus.State}}"
run "docker service inspect web --format '$versions {{.PreviousSpec.TaskTemplate.ContainerSpec.Image}}'"
progress "docker service rollback web"
run "docker service inspect web --format '$versions'"
run "docker service ps -q web -f desired-state=running | sort >before; docker service update -d --label-add x=y web"
progress "docker service scale web=3"
run "docker service ps -q web -f desired-state=running | sort | cmp - before"
progress "docker service scale web=1"

progress "docker service create --name talker --mode global $quick --entrypoint sh shoal/idle:1 -c 'echo out; echo err >&2; exec sleep 999'"
run "docker service logs --raw talker | sort"
run "docker service logs --no-trunc talker 2>/dev/null"
progress "docker service create --name job --mode replicated-job --replicas 2 --no-resolve-image --entrypoint true shoal/idle:1"
run "docker service ls --filter mode=replicated-job --format '{{.Name}} {{.Mode}} {{.Replicas}}'"
run "docker service rm talker job"

cat >shop.yaml <<'FILE'
version: "3.9"
services:
  app:
    image: shoal/idle:1
    environment: {A: "1"}
    secrets: [token]
    deploy: {replicas: 2, update_config: {monitor: 1s}}
secrets:
  token: {file: token}
FILE
echo s3cret >token
run "docker stack deploy --detach=true --resolve-image never -c shop.yaml shop"
progress "docker service scale shop_app=2"
run "docker stack deploy --detach=true --resolve-image never -c shop.yaml shop"
run "docker stack ls --format '{{.Name}} {{.Services}}'"
run "docker stack services shop --format '{{.Name}} {{.Replicas}}'"
run "docker stack ps shop --format '{{.Name}} {{.DesiredState}} {{.CurrentState}}'"
run "docker stack rm shop"
run "docker stack ls --format '{{.Name}}'"

timeout 30 sh -c "until grep -q 'network remove shop_default' events; do sleep 0.1; done"
kill $events
run "grep ' create \| remove ' events | grep -v ingress | sort -u"
run "grep 'update web [0-9]' events"

# An update that changes nothing, an update that has no task to replace, and rollbacks.
state='{{.Spec.TaskTemplate.ContainerSpec.Image}} {{.Spec.Labels}} {{json .Spec.EndpointSpec.Ports}} {{.Spec.UpdateConfig.Parallelism}}'
status='{{with .UpdateStatus}}{{.State}}{{end}} previous: {{with .PreviousSpec}}{{.TaskTemplate.ContainerSpec.Image}} {{.Labels}}{{end}}'
inspect="docker service inspect edge --format '$state $status'"
run "docker service create -d --name edge --replicas 0 $quick --stop-grace-period 1ms -p 8099:80 --label v=1 shoal/idle:1"
run "docker service update -d --no-resolve-image --image shoal/idle:1 edge; $inspect"
run "timeout 5 docker service update -q --no-resolve-image --image 127.0.0.1:1/nope:1 --replicas 1 edge"
run "$inspect"
run "docker service update -d --replicas 0 edge"
progress "docker service update --no-resolve-image --image shoal/idle:1 --replicas 1 edge"
changes='--no-resolve-image --label-add v=2 --publish-rm 80 --publish-add 8099:9000 --update-parallelism 2'
progress "docker service update $changes --image shoal/traffic:1 edge"
run "$inspect"
progress "docker service rollback edge"
run "$inspect"
run "docker service update -d edge; $inspect"
run "docker service update -d --label-add v=3 edge; docker service rollback -q edge; $inspect"

# A task is not a standalone container, and its networks have the ids of the cluster's.
run "docker run -d --name plain shoal/idle:1 >/dev/null; docker ps -f is-task=false --format '{{.Names}}'"
run "docker ps -f is-task=true --format '{{.Label \"com.docker.swarm.service.name\"}}' | grep -x 'edge\|web\|' | sort -u"
run "docker rm -f plain"
export front=$(docker ps -q -f label=com.docker.swarm.service.name=web | head -n 1 |
  xargs docker inspect -f '{{.NetworkSettings.Networks.front.NetworkID}}')
run "docker network inspect \$front --format '{{.Name}} {{.Scope}} {{.Driver}} {{.ID}}' | sed s/\$front/SAME/"
run "docker ps -q -f network=\$front | wc -l"
run "docker service rm edge"
fails "docker network create --driver overlay host"
fails "docker run --rm --network front shoal/idle:1 true"

# A job runs again after any update.
run "docker service create -q --name once --mode global-job --no-resolve-image -e 'LEVEL={{\"{{.Level}}\"}}' \
--network bridge --entrypoint sh shoal/idle:1 -c 'echo \$LEVEL'"
run "docker service ls -f name=once --format '{{.Replicas}}'"
run "docker service logs --raw once; docker service ps -q once >before"
run "docker service update -q once; docker service ps -q once | grep -cvFf before"
run "docker service inspect once --format '{{.Spec.TaskTemplate.ForceUpdate}}'"
run "docker service rm once"

run "docker swarm ca >old; timeout 90 docker swarm ca --rotate -q && docker swarm ca >new && ! cmp -s old new && grep -c BEGIN new"
