#!/bin/sh
# Checks that this host can be a node, and prints each problem with its remedy. Changes nothing.
#
#   --agent-only      the host gets no manager
#   --before-engine   accept what install-engine.sh mends: a missing or stopped Engine, and a missing nft
#   --arch SYSTEM-MACHINE, --glibc VERSION, --built UNIX_TIME   the needs of the package that is to be installed
set -eu
manager=yes before_engine=no arch='' needed='' built=0
min_api=41

info() { echo "shoal: $*"; }
warn() { echo "shoal: warning: $*" >&2; }
errors=0
# Reports a failed check and continues, so that one run lists several problems.
error() { echo "shoal: error: $*" >&2; errors=$((errors + 1)); }

while [ $# != 0 ]; do
  case $1 in
    --agent-only) manager=no ;;
    --before-engine) before_engine=yes ;;
    --arch) arch=$2 && shift ;;
    --glibc) needed=$2 && shift ;;
    --built) built=$2 && shift ;;
    *) echo "shoal: unknown argument $1" >&2; exit 2 ;;
  esac
  shift
done

check_host() {
  [ "$(id -u)" = 0 ] || error "this command must run as root; use sudo"
  found=$(uname -s)-$(uname -m)
  [ "$found" = "${arch:-$found}" ] || error "this package is for $arch, this host is $found; use the package for this host"
  family=$(. /etc/os-release 2>/dev/null && echo "${ID:-} ${ID_LIKE:-}")
  case " $family " in
    *" debian "* | *" ubuntu "*) ;;
    *) warn "Shoal is made for Debian and Ubuntu; this host runs ${family:-an unknown distribution}" ;;
  esac
  if [ ! -s /etc/machine-id ]; then
    error "/etc/machine-id is empty, and the node's identity is bound to it; run systemd-machine-id-setup"
  fi
}

check_glibc() {
  [ -n "$needed" ] || return 0
  found=$(getconf GNU_LIBC_VERSION 2>/dev/null | cut -d ' ' -f 2)
  if [ -z "$found" ]; then
    error "this package needs glibc $needed or newer, and this host has another C library: use Debian or Ubuntu"
  elif [ "$(printf '%s\n' "$needed" "$found" | sort -V | head -n 1)" != "$needed" ]; then
    error "this package needs glibc $needed or newer, and this host has $found: upgrade the host, or use a release package from deploy/package, which needs 2.28"
  fi
}

check_installable() {
  command -v apt-get >/dev/null 2>&1 || error "this host lacks $1, and has no apt-get; install it with the host's package manager"
}

check_engine() {
  program=$(command -v docker || true)
  if [ -z "$program" ] && [ "$before_engine" = yes ]; then
    check_installable "the Docker Engine"
    return
  elif [ -z "$program" ] && command -v dockerd >/dev/null 2>&1; then
    error "the Docker Engine is installed but its CLI is not; run apt-get install docker-cli or install.sh --with-engine"
    return
  elif [ -z "$program" ]; then
    error "no Docker Engine on this host; run apt-get install docker.io or install.sh --with-engine (both need a network)"
    return
  fi
  case $(readlink -f "$program") in
    /snap/* | /usr/bin/snap)
      error "the Docker Engine is a snap, which cannot access the agent's files; run snap remove docker, then install-engine.sh"
      return
      ;;
  esac
  api=$(docker version --format '{{.Server.APIVersion}}' 2>/dev/null || true)
  if [ -z "$api" ]; then
    [ "$before_engine" = yes ] || error "the Docker Engine does not respond; run systemctl start docker, or docker version to see the error"
    return
  fi
  if docker info --format '{{.SecurityOptions}}' 2>/dev/null | grep -q rootless; then
    error "the Docker Engine is rootless, so the agent cannot reach its networks or share secret files with it; install docker.io as root"
  fi
  if [ "${api%%.*}" = 1 ] && [ "${api#*.}" -lt "$min_api" ]; then
    error "the Docker Engine has API $api; Shoal needs 1.$min_api (Docker 20.10) or newer: upgrade the Engine"
  fi
}

# Checks each kernel feature that tasks and their networks need, so that an error names the missing one.
check_kernel() {
  check_cgroups
  grep -qw overlay /proc/filesystems || modprobe -q overlay 2>/dev/null ||
    warn "this kernel has no overlay file system, so the Engine may be slow; install a kernel with CONFIG_OVERLAY_FS"
  check_nft
  if command -v ip >/dev/null 2>&1; then
    for kind in bridge veth 'vxlan id 9 dstport 0'; do
      if ip link add shoal-check type $kind 2>/dev/null; then
        ip link del shoal-check
      else
        error "this kernel cannot create a ${kind%% *} interface, which task networks need; run modprobe ${kind%% *}"
      fi
    done
    check_wireguard
    # A running agent would delete a rule with its own protocol number.
    if ip rule add pref 17999 nop protocol 172 2>/dev/null; then
      ip rule del pref 17999
    else
      error "this kernel has no policy routing, which published ports need; install a kernel with CONFIG_IP_MULTIPLE_TABLES"
    fi
  else
    warn "ip is not installed, so the kernel's network features were not checked; run apt-get install iproute2"
  fi
}

check_cgroups() {
  if [ ! -e /sys/fs/cgroup/cgroup.controllers ] && [ ! -d /sys/fs/cgroup/devices ]; then
    error "no cgroups at /sys/fs/cgroup, which containers need; mount them there"
  elif ! grep -qsw memory /sys/fs/cgroup/cgroup.controllers && [ ! -d /sys/fs/cgroup/memory ]; then
    warn "this host has no memory controller, so memory limits are not enforced; boot it with cgroup_enable=memory"
  fi
}

# Kernel WireGuard is optional: only encrypted networks need it, and they can fall back to userspace WireGuard.
check_wireguard() {
  if ip link add shoal-check type wireguard 2>/dev/null; then
    ip link del shoal-check
  elif [ -e /dev/net/tun ] || modprobe -q tun 2>/dev/null; then
    info "this kernel has no WireGuard, so encrypted traffic will use userspace WireGuard, which is slower; try modprobe wireguard"
  else
    warn "this kernel has neither WireGuard nor TUN, so this host cannot encrypt its traffic to other nodes; try modprobe wireguard"
  fi
}

# Probes nftables features with `nft -c`, which validates commands without applying them.
check_nft() {
  if ! command -v nft >/dev/null 2>&1 && [ "$before_engine" = yes ]; then
    check_installable nftables
    return
  elif ! command -v nft >/dev/null 2>&1; then
    error "nft is not installed; run apt-get install nftables or install.sh --with-engine"
    return
  fi
  before=$errors
  try_nft "nftables" ""
  # Without nftables every other probe fails too.
  [ "$errors" = "$before" ] || return 0
  try_nft "NAT in nftables (nft_chain_nat)" \
    "add chain ip shoal-check c { type nat hook prerouting priority -105; }"
  chain="add chain ip shoal-check c { type filter hook prerouting priority -155; }; add rule ip shoal-check c"
  try_nft "connection tracking in nftables (nft_ct)" "$chain ct mark set 0x10000"
  try_nft "address lookups in nftables (nft_fib)" "$chain fib daddr type local accept"
  try_nft "load-balancing maps in nftables (nft_numgen)" \
    "add map ip shoal-check m { typeof numgen inc mod 2 : ip daddr; }"
}

try_nft() {
  output=$(printf 'add table ip shoal-check\n%s\n' "$2" | nft -c -f - 2>&1) ||
    error "this host lacks $1: $(echo "$output" | head -n 1); install nftables 1.0.2 or newer and the kernel's nftables modules"
}

check_ports() {
  if ! command -v ss >/dev/null 2>&1; then
    warn "ss is not installed, so port conflicts were not checked; run apt-get install iproute2"
    return
  fi
  if [ "$manager" = yes ]; then
    check_port 4600 shoal-manager
    check_port 4601 shoal-manager
  fi
  check_port 4602 shoal-agent
}

check_port() {
  port=$1 owner=$2
  line=$(ss -Hltnp "sport = :$port" 2>/dev/null | head -n 1)
  case $line in
    '' | *"\"$owner\""*) ;;
    *)
      holder=$(echo "$line" | sed -n 's/.*users:((\"\([^\"]*\)\",pid=\([0-9]*\).*/\1 (process \2)/p')
      # The listener may be docker-proxy. Name the container behind it, which is what the operator can move.
      container=$(docker ps --filter "publish=$port" --format '{{.Names}}' 2>/dev/null | head -n 1)
      [ -z "$container" ] || holder="$holder for the container $container"
      error "TCP port $port, which $owner needs, is taken by ${holder:-another program}; stop it or move it to another port"
      ;;
  esac
}

check_clock() {
  now=$(date +%s)
  if [ "$now" -lt "$built" ]; then
    error "the system time is $(date -u -d "@$now" +%FT%TZ), $((built - now)) s before this package was built: set the clock"
  fi
  if command -v timedatectl >/dev/null 2>&1 && [ "$(timedatectl show -p NTPSynchronized --value 2>/dev/null)" = no ]; then
    warn "the clock is not synchronised, which can invalidate certificates and misorder logs; run apt-get install chrony"
  fi
}

check_host
check_glibc
check_clock
[ "$errors" = 0 ] || exit 1
check_ports
check_engine
check_kernel
[ "$errors" = 0 ]
