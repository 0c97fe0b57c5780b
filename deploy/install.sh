#!/bin/sh
# Installs Shoal on this host from the unpacked package in this directory. Needs no network if the host has a Docker
# Engine. Run it again to upgrade. It does not touch the Engine's containers, including those of Shoal's tasks.
#
#   install.sh                          check the host, install, and start the daemons in standby
#   install.sh --init [OPTION...]       also install a missing Engine, and run shoal cluster init with the options
#   install.sh --join ADDR [OPTION...]  likewise with shoal cluster join; the token is in SHOAL_TOKEN or on standard input
#   install.sh --agent-only             install the agent and the CLI, but no manager
#   install.sh --no-start               install, but do not start the daemons
#   install.sh --check                  only check the host
#   install.sh --with-engine            first install a missing Docker Engine, docker CLI or nftables (needs a network)
set -eu
here=$(cd "$(dirname "$0")" && pwd)
manager=yes start=yes check_only=no with_engine=no action=''

info() { echo "shoal: $*"; }
usage_error() { echo "shoal: $*" >&2; exit 2; }

# Afterwards, "$@" holds the arguments for `shoal cluster`.
for argument in "$@"; do
  shift
  case $argument in
    --agent-only) manager=no ;;
    --no-start) start=no ;;
    --check) check_only=yes ;;
    --with-engine) with_engine=yes ;;
    --init | --join) action=${argument#--} ;;
    -h | --help) sed -n '2,/^set/s/^# \{0,1\}//p' "$0" && exit ;;
    *)
      [ -n "$action" ] || usage_error "unknown argument $argument; install.sh --help lists the options"
      set -- "$@" "$argument"
      ;;
  esac
done

# Reads the token before any other program can consume standard input.
check_action() {
  [ "$start" = yes ] || usage_error "--$action needs running daemons, so it excludes --no-start"
  [ "$manager" = yes ] || [ "$action" = join ] || usage_error "--init needs the manager, so it excludes --agent-only"
  [ "$action" = join ] || return 0
  [ $# != 0 ] || usage_error "--join needs the address of a manager"
  token=${SHOAL_TOKEN:-}
  unset SHOAL_TOKEN
  [ -n "$token" ] || [ -t 0 ] || token=$(cat)
  case $token in
    SHOAL-*) ;;
    *) usage_error "--join needs a join token in SHOAL_TOKEN or on standard input; shoal cluster init on a manager prints it" ;;
  esac
}

check_host() {
  [ "$manager" = yes ] || set -- "$@" --agent-only
  sh "$here/check-host.sh" --arch "$(cat "$here/ARCH")" --glibc "$(cat "$here/GLIBC")" --built "$(cat "$here/BUILT")" "$@"
}

# Replaces a file atomically. A running process keeps the old executable until it restarts.
install_file() {
  install -D -m "$3" "$1" "$2.new"
  mv "$2.new" "$2"
}

install_files() {
  for program in shoal shoal-agent shoal-ingress shoal-manager; do
    [ "$program" = shoal-manager ] && [ "$manager" = no ] && continue
    install_file "$here/bin/$program" "/usr/local/bin/$program" 755
  done
  sh "$here/create-user.sh"
  for script in mount-secrets check-host.sh install-engine.sh prepare-host.sh purge.sh uninstall.sh; do
    install_file "$here/$script" "/usr/local/lib/shoal/$script" 755
  done
  [ ! -e "$here/THIRD-PARTY-NOTICES" ] || install -D -m 644 -t /usr/local/share/doc/shoal "$here/LICENSE" "$here/THIRD-PARTY-NOTICES"
  for section in "$here"/man/man?; do
    [ ! -d "$section" ] || install -D -m 644 -t "/usr/local/share/man/${section##*/}" "$section"/*
  done
  # Shells search these directories for completions that are not from distribution packages.
  install_file "$here/completion/shoal.bash" /usr/local/share/bash-completion/completions/shoal 644
  install_file "$here/completion/shoal.zsh" /usr/local/share/zsh/site-functions/_shoal 644
  install_file "$here/completion/shoal.fish" /etc/fish/completions/shoal.fish 644
  mkdir -p /etc/systemd/system
  # The operator enables the backup timer, after choosing a key. The agent starts the ingress proxy.
  for unit in $(units) shoal-ingress.socket shoal-ingress.service \
    $([ "$manager" = no ] || echo shoal-backup.service shoal-backup.timer); do
    install_file "$here/systemd/$unit" "/etc/systemd/system/$unit" 644
  done
  mkdir -p -m 755 /etc/shoal
  mkdir -p -m 700 /var/lib/shoal
  [ "$manager" = no ] || allow_data_dir
  # Last, because `shoal cluster upgrade` takes it as proof that this package is installed.
  install_file "$here/BUILT" /usr/local/lib/shoal/BUILT 644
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

if [ -n "$action" ] && [ "$check_only" = no ]; then
  check_action "$@"
  with_engine=yes
fi
if [ -e /usr/lib/shoal/after-install.sh ]; then
  echo "shoal: error: Shoal is installed from a .deb or .rpm; upgrade that package, or remove it first, which keeps the data" >&2
  exit 1
fi
if [ "$with_engine" = yes ]; then
  # An unsupported host is left as it was. The warnings follow with the second check.
  problems=$(check_host --before-engine 2>&1) || { echo "$problems" >&2; exit 1; }
  sh "$here/install-engine.sh" --install-only
fi
check_host
if [ "$check_only" = yes ]; then
  info "this host meets all requirements"
  exit 0
fi

sh "$here/install-engine.sh" --configure-only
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
case $action in
  init) exec /usr/local/bin/shoal cluster init --installer "$0" "$@" ;;
  join) printf %s "$token" | /usr/local/bin/shoal cluster join --installer "$0" "$@" ;;
  *)
    [ -z "$previous" ] && [ ! -e /var/lib/shoal/identity/cluster.json ] || exit 0
    info "to create a cluster, run on the first host: shoal cluster init"
    info "it prints the command that adds each other host"
    ;;
esac
