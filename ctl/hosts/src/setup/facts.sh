# Prints this host's facts as KEY=VALUE lines, which facts.rs reads. Changes nothing.
has() { command -v "$1" >/dev/null 2>&1; }

echo "arch=$(uname -m)"
echo "machine=$(cat /etc/machine-id 2>/dev/null)"
echo "boot=$(cat /proc/sys/kernel/random/boot_id)"
if [ -e /run/reboot-required ]; then
  echo reboot=due
elif has needs-restarting; then
  needs-restarting -r >/dev/null 2>&1 || echo reboot=due
fi
[ ! -d /run/systemd/system ] || echo systemd=yes
if has apt-get; then echo native=deb; elif has rpm; then echo native=rpm; fi
if ! has docker; then echo 'lacks=the Docker Engine'; elif ! timeout 30 docker version >/dev/null 2>&1; then echo engine=stopped; fi
has nft || echo lacks=nftables
has ip || echo lacks=iproute2
if grep -qsx ENABLED=yes /etc/ufw/ufw.conf && has ufw; then
  echo firewall=ufw
elif systemctl --quiet is-active firewalld 2>/dev/null; then
  echo firewall=firewalld
fi
ip -o address show scope global 2>/dev/null | awk '!/ (temporary|deprecated) / { print "address=" $2, $4 }'

if [ -x /usr/local/bin/shoal ]; then
  programs=/usr/local/bin
  echo format=tarball
  echo "build=$(cat /usr/local/lib/shoal/BUILT 2>/dev/null)"
elif [ -x /usr/bin/shoal ]; then
  programs=/usr/bin
  if build=$(dpkg-query --show --showformat '${Version}' shoal 2>/dev/null); then
    echo format=deb
  elif build=$(rpm --query --queryformat '%{VERSION}-%{RELEASE}' shoal 2>/dev/null); then
    echo format=rpm
  fi
  echo "build=$build"
fi
if [ -n "${programs:-}" ]; then
  echo "version=$("$programs/shoal" --version | cut -d ' ' -f 2)"
  for daemon in agent manager; do
    [ -x "$programs/shoal-$daemon" ] || continue
    echo "program=$daemon"
    case $(readlink "/proc/$(systemctl show --property MainPID --value "shoal-$daemon")/exe") in
      '') echo "stopped=$daemon" ;;
      *' (deleted)') echo "replaced=$daemon" ;;
    esac
  done
fi

# The identity directory shows the membership even while the daemons are stopped or locked.
data=$(sed -n 's/^ *SHOAL_DATA_DIR=//p' /etc/shoal/agent.env /etc/shoal/manager.env 2>/dev/null | tail -n 1 | tr -d "\"'")
identity=${data:-/var/lib/shoal}/identity
for key in cluster node; do
  sed -n "s/.*\"$key\": *\"\([a-z0-9]*\)\".*/$key=\1/p" "$identity/cluster.json" 2>/dev/null
done
for daemon in agent manager; do
  [ ! -e "$identity/$daemon.crt" ] || echo "joined=$daemon"
done
