#!/bin/sh
# Deletes Shoal's state from this host: its data, the tasks' containers and networks, its firewall rules and routes, the
# secrets tmpfs and the proxy's user. Volumes stay. It runs after the daemons are removed,
# for `uninstall.sh --purge` and `dpkg --purge`.
set -eu
info() { echo "shoal: $*"; }
warn() { echo "shoal: warning: $*" >&2; }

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
    rm -f /etc/firewalld/policies/shoal-*.xml /etc/firewalld/zones/shoal.xml /etc/firewalld/zones/shoal-tunnel.xml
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
  nft delete table "$family" shoal-gate 2>/dev/null || true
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
for folder in /var/lib/shoal /etc/shoal /run/shoal /run/shoal-ingress; do
  [ -d "$folder" ] || continue
  find "$folder" -mindepth 1 ! -type d -delete
  # Mount points cannot be removed. They stay, empty.
  find "$folder" -depth -type d -exec rmdir {} + 2>/dev/null || true
done
if id shoal-ingress >/dev/null 2>&1; then
  userdel shoal-ingress || warn "the user shoal-ingress remains; remove it with: userdel shoal-ingress"
fi
info "state removed"
