#!/bin/sh
# Runs before the .deb or .rpm is removed. It stops the daemons, and leaves the data and the tasks' containers.
set -eu
if [ -e /var/lib/shoal/identity/cluster.json ]; then
  echo "shoal: warning: this host is still a member of a cluster; to remove it, run on a manager: shoal node rm $(uname -n)" >&2
fi
rm -f /var/lib/shoal/.units-enabled
command -v systemctl >/dev/null 2>&1 || exit 0
set -- shoal-backup.timer shoal-agent.service shoal-manager.service shoal-secrets.service
systemctl disable --quiet --no-reload "$@" || true
[ -d /run/systemd/system ] || exit 0
systemctl stop "$@"
# After the agent, which would start the proxy again. A draining worker outlives its unit, so it is killed.
systemctl stop shoal-ingress.socket shoal-ingress.service
systemctl kill --signal=KILL shoal-ingress.service 2>/dev/null || true
rm -rf /run/systemd/system/shoal-ingress* /run/shoal-ingress /run/shoal/secrets/ingress*
