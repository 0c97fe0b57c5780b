# Runs a private Docker Engine in new network, mount and PID namespaces, and removes it when standard input closes.
#
#   bed.sh DIRECTORY [DOCKERD_FLAG...]
#
# Reads one command per line from standard input: stop, start, registry, hang (SIGSTOP) or go (SIGCONT).
set -eu
dir=$1
shift
if [ "${SHOAL_BED_INSIDE:-}" = "" ]; then
  SHOAL_BED_INSIDE=yes unshare --net --mount --pid --fork --mount-proc --propagation slave --kill-child \
    sh "$0" "$dir" "$@" || true
  # The kernel releases the mounts shortly after the processes exit.
  for _ in 1 2 3 4 5 6 7 8 9 10; do
    rm -rf "$dir" 2>/dev/null && exit 0
    sleep 0.2
  done
  exit 0
fi
PATH=${SHOAL_ENGINE_DIR:+$SHOAL_ENGINE_DIR:}$PATH
ip link set lo up
# A shared mount for the tests of mount propagation.
mkdir "$dir/shared"
mount -t tmpfs shared "$dir/shared"
mount --make-shared "$dir/shared"
# An empty configuration, so that the settings of the host's Engine do not apply.
echo '{}' >"$dir/daemon.json"
start() {
  rm -f "$dir/docker.pid"
  dockerd --config-file "$dir/daemon.json" --data-root "$dir/data" --exec-root "$dir/exec" --pidfile "$dir/docker.pid" -H "unix://$dir/docker.sock" \
    --cgroup-parent "/shoal-engine-tests" --storage-driver overlay2 "$@" </dev/null >>"$dir/dockerd.log" 2>&1 &
  pid=$!
}
start "$@"
while read -r command; do
  case $command in
    stop) kill -TERM $pid; wait $pid || true ;;
    start) start "$@" ;;
    registry) docker-registry serve "$dir/registry.yml" </dev/null >>"$dir/registry.log" 2>&1 & ;;
    hang) kill -STOP $pid ;;
    go) kill -CONT $pid ;;
  esac
done
