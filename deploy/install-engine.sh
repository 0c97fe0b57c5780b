#!/bin/sh
# Prepares the Docker Engine on this host. Installs the Debian packages that are missing (the Engine, its CLI, nftables),
# starts the Engine, and enables live-restore unless the Engine is in Swarm mode. It never touches containers, and a
# second run changes nothing.
#
#   install-engine.sh                    install, start and configure
#   install-engine.sh --install-only     install and start, but leave the Engine's configuration alone
#   install-engine.sh --configure-only   only enable live-restore
set -eu

info() { echo "engine: $*"; }
fail() { echo "engine: $*" >&2; exit 1; }

systemd() { [ -d /run/systemd/system ]; }
engine_responds() { docker version --format '{{.Server.APIVersion}}' >/dev/null 2>&1; }

has() { command -v "$1" >/dev/null 2>&1; }

# Runs apt-get, and waits up to ten minutes for its locks, which a new cloud host's own updates hold. apt's option for
# that covers only one of them.
apt_get() {
  tries=0
  until output=$(LC_ALL=C apt-get "$@" 2>&1); do
    tries=$((tries + 1))
    case $output in *'Could not get lock'*) [ "$tries" -lt 300 ] ;; *) false ;; esac || fail "apt-get $1 failed: $output"
    [ "$tries" != 1 ] || info "waiting for another apt process to finish"
    sleep 2
  done
}

install_missing() {
  packages=
  if ! has dockerd; then
    # A snap or Docker Desktop has a CLI and a running Engine, but no dockerd on the PATH.
    if ! engine_responds; then
      packages="docker.io iptables ca-certificates"
      # The Engine cannot start containers on a kernel with AppArmor unless the parser is installed.
      ! grep -qs Y /sys/module/apparmor/parameters/enabled || packages="$packages apparmor"
    fi
  fi
  has nft || packages="$packages nftables"
  has ip || packages="$packages iproute2"
  if [ -z "$packages" ] && has docker; then
    return
  fi
  has apt-get || fail "this host has no apt-get; install Docker Engine, its CLI, nftables and iproute2 with its own package manager"
  export DEBIAN_FRONTEND=noninteractive
  apt_get update -qq
  # Debian 13 ships the CLI in a package of its own. On older releases it is part of docker.io.
  if ! has docker && apt-cache show docker-cli 2>/dev/null | grep -q '^Package:'; then
    packages="$packages docker-cli"
  fi
  [ -n "$packages" ] || fail "dockerd is installed but the docker CLI is not; install the CLI package that matches it"
  info "installing ${packages# }"
  # shellcheck disable=SC2086 # one word per package
  apt_get install -y -qq --no-install-recommends $packages
}

start_engine() {
  if engine_responds; then
    return
  fi
  if systemd; then
    info "starting the Docker Engine with systemd"
    systemctl enable --now docker
  else
    info "systemd is not running; starting dockerd in the background, with its log in /var/log/dockerd.log"
    rm -f /var/run/docker.pid
    setsid dockerd >/var/log/dockerd.log 2>&1 </dev/null &
  fi
  tries=0
  until engine_responds; do
    tries=$((tries + 1))
    if [ "$tries" -gt 150 ]; then
      tail -n 5 /var/log/dockerd.log 2>/dev/null || true
      fail "the Engine did not respond within 30 s; see the log lines above or run journalctl -u docker"
    fi
    sleep 0.2
  done
}

reload_engine() {
  if systemd && systemctl is-active --quiet docker; then
    # `systemctl reload` runs /bin/kill, which a minimal Debian lacks.
    kill -HUP "$(systemctl show --property MainPID --value docker)"
  else
    kill -HUP "$(cat /var/run/docker.pid)"
  fi
}

enable_live_restore() {
  info=$(docker info --format '{{.LiveRestoreEnabled}} {{.Swarm.LocalNodeState}}')
  state=${info#* }
  if [ "$state" != inactive ] && [ -n "$state" ]; then
    info "not enabling live-restore, because the Engine is in Swarm mode ($state), which does not support it"
    return
  fi
  if [ "${info% *}" = true ]; then
    info "live-restore is already enabled"
    return
  fi
  config=/etc/docker/daemon.json
  if [ -s "$config" ] && grep -q '"live-restore"' "$config"; then
    info "$config disables live-restore, so containers will stop when the Engine restarts; set it to true to keep them running"
    return
  fi
  mkdir -p /etc/docker
  if [ -s "$config" ]; then
    cp -p "$config" "$config.before-shoal"
  else
    echo '{}' >"$config"
  fi
  # Put the key first; a comma follows unless the object was empty.
  tr '\n' ' ' <"$config" | sed -e 's/^ *{ *}/{"live-restore": true}/' -e t -e 's/{/{"live-restore": true, /' >"$config.new"
  mv "$config.new" "$config"
  reload_engine
  tries=0
  until [ "$(docker info --format '{{.LiveRestoreEnabled}}')" = true ]; do
    tries=$((tries + 1))
    [ "$tries" -gt 50 ] && fail "the Engine did not enable live-restore after reloading $config; check that file and journalctl -u docker"
    sleep 0.1
  done
  info "enabled live-restore in $config: containers keep running while the Engine restarts"
}

[ "$(id -u)" = 0 ] || fail "this script must run as root; use sudo"
case ${1:-} in
  '' | --install-only)
    install_missing
    start_engine
    [ -z "${1:-}" ] || exit 0
    ;;
  --configure-only) engine_responds || fail "the Docker Engine does not respond; run systemctl start docker" ;;
  *) fail "unknown argument $1; expected --install-only or --configure-only" ;;
esac
enable_live_restore
info "$(docker version --format 'Docker Engine {{.Server.Version}}, API {{.Server.APIVersion}}')"
