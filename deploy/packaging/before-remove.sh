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
[ ! -d /run/systemd/system ] || systemctl stop "$@"
