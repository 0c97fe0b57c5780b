#!/bin/sh
# Runs after the .deb or .rpm is installed or upgraded. It never restarts a daemon, because unattended upgrades would
# restart all managers at once.
set -eu
units='shoal-secrets.service shoal-agent.service shoal-manager.service'
# Exists from the first installation until the removal, so that an upgrade leaves disabled units disabled.
marker=/var/lib/shoal/.units-enabled

# The files of a tarball would hide those of this package. Its daemons keep running, and its data stays.
replace_tarball() {
  rm -rf /usr/local/bin/shoal /usr/local/bin/shoal-agent /usr/local/bin/shoal-ingress /usr/local/bin/shoal-manager \
    /usr/local/share/doc/shoal /usr/local/share/man/man[18]/shoal[.-]* /usr/local/share/bash-completion/completions/shoal \
    /usr/local/share/zsh/site-functions/_shoal /etc/fish/completions/shoal.fish /usr/local/lib/shoal
  for unit in $units shoal-backup.service shoal-backup.timer shoal-ingress.socket shoal-ingress.service; do
    [ -f "/etc/systemd/system/$unit" ] && [ ! -L "/etc/systemd/system/$unit" ] || continue
    state=$(systemctl is-enabled "$unit" || true)
    rm "/etc/systemd/system/$unit"
    [ "$state" != enabled ] || systemctl reenable --quiet --no-reload "$unit"
  done
  echo "shoal: replaced the installation in /usr/local; if your shell cannot find shoal, run hash -r"
}

start_units() {
  # Debian's wrapper obeys the host's policy on starting services.
  if command -v deb-systemd-invoke >/dev/null 2>&1; then
    deb-systemd-invoke start "$@"
  else
    systemctl start "$@"
  fi
}

mkdir -p -m 755 /etc/shoal
mkdir -p -m 700 /var/lib/shoal
/usr/lib/shoal/create-user.sh
command -v systemctl >/dev/null 2>&1 || exit 0
[ ! -e /usr/local/lib/shoal/uninstall.sh ] || replace_tarball
is_first=no
if [ ! -e "$marker" ]; then
  # shellcheck disable=SC2086 # one word per unit
  systemctl enable --quiet --no-reload $units || true
  is_first=yes
  : >"$marker"
fi
[ -d /run/systemd/system ] || exit 0
systemctl daemon-reload
if systemctl is-active --quiet shoal-agent.service shoal-manager.service; then
  echo "shoal: the daemons still run the previous programs. Restart them on one host at a time, managers first:"
  echo "shoal:   systemctl restart shoal-agent && systemctl restart shoal-manager"
elif [ "$is_first" = yes ]; then
  # shellcheck disable=SC2086 # one word per unit
  start_units $units || echo "shoal: warning: a daemon did not start; see journalctl -u shoal-agent -u shoal-manager" >&2
  [ -e /var/lib/shoal/identity/cluster.json ] || echo "shoal: to create a cluster, run on the first host: shoal cluster init"
fi
