#!/bin/sh
# Removes Shoal's programs and units from this host. The state in /var/lib/shoal, and tasks' containers, stay unless
# --purge is given. Take the node out of its cluster first: shoal node rm NODE.
#
#   uninstall.sh            programs and units
#   uninstall.sh --purge    also the state, the tasks' containers and networks, and the secrets tmpfs
set -eu
info() { echo "shoal: $*"; }
warn() { echo "shoal: warning: $*" >&2; }
[ "$(id -u)" = 0 ] || { echo "shoal: error: this script must run as root; use sudo" >&2; exit 1; }
case ${1:-} in
  '' | --purge) ;;
  *) echo "shoal: unknown argument $1; the only option is --purge" >&2; exit 2 ;;
esac

if [ -e /usr/lib/shoal/after-install.sh ]; then
  echo "shoal: error: Shoal is installed from a .deb or .rpm; remove it with the package manager" >&2
  exit 1
fi
if [ -e /var/lib/shoal/identity/cluster.json ]; then
  warn "this host is still a member of a cluster; to remove it, run on a manager: shoal node rm $(hostname)"
fi
# Whether process $2 runs the installed executable $1. After an upgrade its executable is a deleted file of that path,
# which counts only in this mount namespace: the same path in a container is a different file.
is_running() {
  [ "/proc/$2/exe" -ef "$1" ] && return 0
  [ "$(readlink "/proc/$2/exe" 2>/dev/null)" = "$1 (deleted)" ] && [ "/proc/$2/ns/mnt" -ef /proc/self/ns/mnt ]
}

# Stops a daemon that systemd does not manage by signalling its process. Tasks keep running.
stop_daemon() {
  program=/usr/local/bin/$1
  for process in /proc/[0-9]*; do
    pid=${process#/proc/}
    is_running "$program" "$pid" || continue
    kill "$pid" 2>/dev/null || continue
    tries=0
    while is_running "$program" "$pid"; do
      tries=$((tries + 1))
      if [ "$tries" -gt 150 ]; then
        warn "$1 (process $pid) did not stop within 30 s; killing it"
        kill -9 "$pid" 2>/dev/null || true
        break
      fi
      sleep 0.2
    done
    info "$1 (process $pid) stopped"
  done
}

for unit in shoal-backup.timer shoal-backup.service shoal-agent.service shoal-ingress.socket shoal-ingress.service \
  shoal-manager.service shoal-secrets.service; do
  [ -e "/etc/systemd/system/$unit" ] || continue
  if [ -d /run/systemd/system ]; then
    systemctl disable --now "$unit" 2>/dev/null
  fi
  rm -f "/etc/systemd/system/$unit" "/etc/systemd/system/$unit.d/data-dir.conf"
  rmdir "/etc/systemd/system/$unit.d" 2>/dev/null || true
done
rm -rf /run/systemd/system/shoal-ingress*
[ ! -d /run/systemd/system ] || systemctl daemon-reload
stop_daemon shoal-agent
stop_daemon shoal-ingress
stop_daemon shoal-manager
rm -f /usr/local/bin/shoal /usr/local/bin/shoal-agent /usr/local/bin/shoal-ingress /usr/local/bin/shoal-manager
rm -rf /run/shoal-ingress /run/shoal/secrets/ingress*
rm -rf /usr/local/share/doc/shoal /usr/local/share/man/man[18]/shoal[.-]*
for script in /usr/local/share/bash-completion/completions/shoal /usr/local/share/zsh/site-functions/_shoal \
  /etc/fish/completions/shoal.fish; do
  rm -f "$script"
  # Also remove the directories created for the script, if they are empty.
  rmdir "${script%/*}" 2>/dev/null && rmdir "$(dirname "${script%/*}")" 2>/dev/null || true
done
info "programs and units removed"

if [ "${1:-}" = --purge ]; then
  sh "$(dirname "$0")/purge.sh"
else
  info "kept the state in /var/lib/shoal and the tasks' containers; to remove them, run the package's uninstall.sh --purge"
fi
rm -rf /usr/local/lib/shoal
