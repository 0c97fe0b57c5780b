#!/bin/sh
# Installs Shoal on this host from the unpacked package in this directory. Needs no network. Run it again to upgrade.
# It does not touch the Engine's containers, including those of Shoal's tasks.
#
#   install.sh                 check the host, install, and start the daemons in standby
#   install.sh --agent-only    install the agent and the CLI, but no manager
#   install.sh --no-start      install, but do not start the daemons
#   install.sh --check         only check the host
#   install.sh --with-engine   first install a missing Docker Engine, docker CLI or nftables (needs a network)
set -eu
here=$(cd "$(dirname "$0")" && pwd)
manager=yes start=yes check_only=no with_engine=no
min_api=41

info() { echo "shoal: $*"; }
warn() { echo "shoal: warning: $*" >&2; }
errors=0
# Reports a failed check and continues, so that one run lists several problems.
error() { echo "shoal: error: $*" >&2; errors=$((errors + 1)); }

for argument in "$@"; do
  case $argument in
    --agent-only) manager=no ;;
    --no-start) start=no ;;
    --check) check_only=yes ;;
    --with-engine) with_engine=yes ;;
    *) echo "shoal: unknown argument $argument; expected --agent-only, --no-start, --check or --with-engine" >&2; exit 2 ;;
  esac
done

check_host() {
  [ "$(id -u)" = 0 ] || error "the installer must run as root; use sudo"
  arch=$(cat "$here/ARCH")
  [ "$(uname -s)-$(uname -m)" = "$arch" ] || error "this package is for $arch, this host is $(uname -s)-$(uname -m); build one for this host with deploy/package"
  family=$(. /etc/os-release 2>/dev/null && echo "${ID:-} ${ID_LIKE:-}")
  case " $family " in
    *" debian "* | *" ubuntu "*) ;;
    *) warn "Shoal is tested only on Debian and Ubuntu; this host runs ${family:-an unknown distribution}" ;;
  esac
  if [ ! -s /etc/machine-id ]; then
    error "/etc/machine-id is empty, and the node's identity is bound to it; run systemd-machine-id-setup"
  fi
}

check_glibc() {
  needed=$(cat "$here/GLIBC")
  found=$(getconf GNU_LIBC_VERSION 2>/dev/null | cut -d ' ' -f 2)
  if [ -z "$found" ]; then
    error "this package needs glibc $needed or newer, and this host has another C library: use Debian or Ubuntu"
  elif [ "$(printf '%s\n' "$needed" "$found" | sort -V | head -n 1)" != "$needed" ]; then
    error "this package needs glibc $needed or newer, and this host has $found: upgrade the host, or build the package on it with deploy/package"
  fi
}

check_engine() {
  program=$(command -v docker || true)
  if [ -z "$program" ] && command -v dockerd >/dev/null 2>&1; then
    error "the Docker Engine is installed but its CLI is not; run apt-get install docker-cli or install.sh --with-engine"
    return
  elif [ -z "$program" ]; then
    error "no Docker Engine on this host; run install-engine.sh, or install.sh --with-engine (both need a network)"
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
    error "the Docker Engine does not respond; run systemctl start docker, or docker version to see the error"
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
    if ip rule add pref 17999 nop protocol 171 2>/dev/null; then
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
    info "this kernel has no WireGuard, so encrypted networks will use userspace WireGuard, which is slower; try modprobe wireguard"
  else
    warn "this kernel has neither WireGuard nor TUN, so this host cannot use encrypted networks; try modprobe wireguard"
  fi
}

# Probes nftables features with `nft -c`, which validates commands without applying them.
check_nft() {
  if ! command -v nft >/dev/null 2>&1; then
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
  built=$(cat "$here/BUILT")
  now=$(date +%s)
  if [ "$now" -lt "$built" ]; then
    error "the system time is $(date -u -d "@$now" +%FT%TZ), $((built - now)) s before this package was built: set the clock"
  fi
  if command -v timedatectl >/dev/null 2>&1 && [ "$(timedatectl show -p NTPSynchronized --value 2>/dev/null)" = no ]; then
    warn "the clock is not synchronised, which can invalidate certificates and misorder logs; run apt-get install chrony"
  fi
}

# Replaces a file atomically. A running process keeps the old executable until it restarts.
install_file() {
  install -D -m "$3" "$1" "$2.new"
  mv "$2.new" "$2"
}

install_files() {
  for program in shoal shoal-agent shoal-manager; do
    [ "$program" = shoal-manager ] && [ "$manager" = no ] && continue
    install_file "$here/bin/$program" "/usr/local/bin/$program" 755
  done
  install_file "$here/mount-secrets" /usr/local/lib/shoal/mount-secrets 755
  install_file "$here/uninstall.sh" /usr/local/lib/shoal/uninstall.sh 755
  # Shells search these directories for completions that are not from distribution packages.
  install_file "$here/completion/shoal.bash" /usr/local/share/bash-completion/completions/shoal 644
  install_file "$here/completion/shoal.zsh" /usr/local/share/zsh/site-functions/_shoal 644
  install_file "$here/completion/shoal.fish" /etc/fish/completions/shoal.fish 644
  mkdir -p /etc/systemd/system
  # The operator enables the backup timer, after choosing a key.
  for unit in $(units) $([ "$manager" = no ] || echo shoal-backup.service shoal-backup.timer); do
    install_file "$here/systemd/$unit" "/etc/systemd/system/$unit" 644
  done
  mkdir -p -m 755 /etc/shoal
  mkdir -p -m 700 /var/lib/shoal
  [ "$manager" = no ] || allow_data_dir
}

# The manager's sandbox makes /usr, /etc and /boot read-only. A data directory that is configured there stays writable.
allow_data_dir() {
  directory=$(sed -n 's/^ *SHOAL_DATA_DIR=//p' /etc/shoal/manager.env 2>/dev/null | tail -n 1 | tr -d "\"'")
  case $(realpath -m "${directory:-/}") in
    /usr/* | /etc/* | /boot/*)
      mkdir -p /etc/systemd/system/shoal-manager.service.d
      mkdir -p -m 700 "$directory"
      printf '[Service]\nReadWritePaths="%s"\n' "$directory" >/etc/systemd/system/shoal-manager.service.d/data-dir.conf
      ;;
  esac
}

units() {
  printf '%s\n' shoal-secrets.service shoal-agent.service
  [ "$manager" = no ] || echo shoal-manager.service
}

start_daemons() {
  # shellcheck disable=SC2046 # one word per unit
  systemctl enable --quiet --no-reload $(units)
  systemctl daemon-reload
  # The tmpfs for secrets is never remounted under running tasks.
  systemctl start shoal-secrets.service
  # In one transaction, the agent would stay down until the manager is back. It goes first, while a leader can still
  # receive its announcement of the restart.
  systemctl restart shoal-agent.service
  [ "$manager" = no ] || systemctl restart shoal-manager.service
}

# The host is checked before the Engine is installed, so that an unsupported host is left as it was.
check_host
check_glibc
check_clock
[ "$errors" = 0 ] || exit 1
check_ports
if [ "$errors" = 0 ] && [ "$with_engine" = yes ]; then
  "$here/install-engine.sh" --install-only
fi
check_engine
check_kernel
[ "$errors" = 0 ] || exit 1
if [ "$check_only" = yes ]; then
  info "this host meets all requirements"
  exit 0
fi

"$here/install-engine.sh" --configure-only
previous=$(/usr/local/bin/shoal --version 2>/dev/null | cut -d ' ' -f 2)
version=$(cat "$here/VERSION")
install_files
case $previous in
  '') info "version $version installed in /usr/local/bin" ;;
  "$version") info "version $version installed in /usr/local/bin, over the same version" ;;
  *) info "version $version installed in /usr/local/bin, replacing version $previous" ;;
esac
if [ "$start" = no ]; then
  exit 0
fi
if [ -d /run/systemd/system ]; then
  start_daemons
  info "the daemons are running"
else
  info "systemd is not running; start the daemons manually: /usr/local/lib/shoal/mount-secrets; shoal-manager run & shoal-agent run &"
fi
if [ -n "$previous" ] || [ -e /var/lib/shoal/identity/cluster.json ]; then
  exit 0
fi
info "to create a cluster, run on the first host: shoal-manager init"
info "to add a node, run on that host: shoal-agent join ADDR:4600 --token TOKEN"
info "to print the token, run on a manager: shoal cluster join-token worker"
