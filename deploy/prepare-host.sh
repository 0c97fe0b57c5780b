#!/bin/sh
# Makes a host with Shoal installed ready to join: checks it, enables the Engine's live-restore, and starts the daemons.
# `shoal cluster init` and `shoal cluster join` run it, because a .deb or .rpm must not configure another package.
set -eu
here=$(dirname "$0")
if [ -x "$here/../../bin/shoal-manager" ]; then
  "$here/check-host.sh"
  set -- shoal-agent.service shoal-manager.service
else
  "$here/check-host.sh" --agent-only
  set -- shoal-agent.service
fi
"$here/install-engine.sh" --configure-only
[ ! -d /run/systemd/system ] || systemctl start "$@"
