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

# Removes Shoal's chains, and the jumps to them, from table $2 of the iptables variant $1.
remove_chains() {
  # Listing a legacy table would create it.
  case $1 in
    iptables-legacy) grep -qx "$2" /proc/net/ip_tables_names 2>/dev/null || return 0 ;;
    ip6tables-legacy) grep -qx "$2" /proc/net/ip6_tables_names 2>/dev/null || return 0 ;;
  esac
  saved=$("$1-save" -t "$2" 2>/dev/null) || return 0
  {
    echo "$saved" | sed -n 's/^-A \(.* -j SHOAL-[A-Z]*\)$/-D \1/p'
    echo "$saved" | sed -n 's/^:\(SHOAL-[A-Z]*\) .*/-F \1\n-X \1/p'
  } | while read -r rule; do
    # shellcheck disable=SC2086 # split into arguments; none contains a space
    "$1" -w 5 -t "$2" $rule || warn "cannot remove a firewall rule; remove it with: $1 -t $2 $rule"
  done
}

# Removes the agent's firewalld zone and policies, its iptables chains, and the nftables rules tagged `shoal`.
remove_firewall_rules() {
  if [ -e /etc/firewalld/zones/shoal.xml ]; then
    rm -f /etc/firewalld/policies/shoal-forward.xml /etc/firewalld/policies/shoal-nodes.xml /etc/firewalld/zones/shoal.xml
    if firewall-cmd --quiet --state 2>/dev/null; then
      firewall-cmd --quiet --reload || warn "firewalld still has the zone shoal; run firewall-cmd --reload"
    fi
  fi
  for program in iptables-nft iptables-legacy ip6tables-nft ip6tables-legacy; do
    command -v "$program" >/dev/null 2>&1 || continue
    remove_chains "$program" filter
    remove_chains "$program" raw
  done
  nft -a list ruleset 2>/dev/null | awk '
    $1 == "table" { table = $2 " " $3 }
    $1 == "chain" { chain = $2 }
    / comment "shoal / { print "delete rule " table " " chain " handle " $NF }' | nft -f - 2>/dev/null || true
}

for unit in shoal-backup.timer shoal-backup.service shoal-agent.service shoal-manager.service shoal-secrets.service; do
  [ -e "/etc/systemd/system/$unit" ] || continue
  if [ -d /run/systemd/system ]; then
    systemctl disable --now "$unit" 2>/dev/null
  fi
  rm -f "/etc/systemd/system/$unit" "/etc/systemd/system/$unit.d/data-dir.conf"
  rmdir "/etc/systemd/system/$unit.d" 2>/dev/null || true
done
[ ! -d /run/systemd/system ] || systemctl daemon-reload
stop_daemon shoal-agent
stop_daemon shoal-manager
rm -f /usr/local/bin/shoal /usr/local/bin/shoal-agent /usr/local/bin/shoal-manager
for script in /usr/local/share/bash-completion/completions/shoal /usr/local/share/zsh/site-functions/_shoal \
  /etc/fish/completions/shoal.fish; do
  rm -f "$script"
  # Also remove the directories created for the script, if they are empty.
  rmdir "${script%/*}" 2>/dev/null && rmdir "$(dirname "${script%/*}")" 2>/dev/null || true
done
info "programs and units removed"

if [ "${1:-}" = --purge ]; then
  containers=$(docker ps --all --quiet --filter label=io.shoal.cluster 2>/dev/null || true)
  if [ -n "$containers" ]; then
    # shellcheck disable=SC2086 # one word per container
    docker rm --force $containers >/dev/null
    info "task containers removed: $(echo "$containers" | wc -l)"
  fi
  networks=$(docker network ls --quiet --filter label=io.shoal.cluster 2>/dev/null || true)
  # shellcheck disable=SC2086 # one word per network
  [ -z "$networks" ] || docker network rm $networks >/dev/null ||
    warn "some networks remain; list them with: docker network ls --filter label=io.shoal.cluster"
  # Remove the agent's kernel state: nftables tables, routing rules and routes (all with protocol 171), and tunnels.
  for family in ip ip6 bridge; do
    nft delete table "$family" shoal 2>/dev/null || true
  done
  if command -v ip >/dev/null 2>&1; then
    for family in -4 -6; do
      ip "$family" rule flush protocol 171 2>/dev/null || true
      ip "$family" route flush table all protocol 171 2>/dev/null || true
    done
    for device in shlvxe shlwg shlvx; do
      ip link del "$device" 2>/dev/null || true
    done
    # The Engine leaves a bridge behind when creating its network fails halfway.
    for bridge in $(ip -brief link show type bridge | awk '$1 ~ /^shl[0-9a-v]+$/ && length($1) == 15 { print $1 }'); do
      if [ -n "$(ip -brief link show master "$bridge")" ] || ! ip link del "$bridge"; then
        warn "bridge $bridge is still in use; stop its containers, then run: ip link del $bridge"
      fi
    done
  fi
  remove_firewall_rules
  secrets=/run/shoal/secrets
  [ "$(stat -c %m "$secrets" 2>/dev/null)" != "$secrets" ] || umount "$secrets"
  for folder in /var/lib/shoal /etc/shoal /run/shoal; do
    [ -d "$folder" ] || continue
    find "$folder" -mindepth 1 ! -type d -delete
    # Mount points cannot be removed. They stay, empty.
    find "$folder" -depth -type d -exec rmdir {} + 2>/dev/null || true
  done
  info "state removed"
else
  info "kept the state in /var/lib/shoal and the tasks' containers; to remove them, run the package's uninstall.sh --purge"
fi
rm -rf /usr/local/lib/shoal
