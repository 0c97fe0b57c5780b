#!/bin/sh
# Creates the system user and group that run the ingress proxy. Running it again changes nothing.
set -eu
PATH=$PATH:/usr/sbin:/sbin
if id shoal-ingress >/dev/null 2>&1; then
  exit 0
fi
if command -v systemd-sysusers >/dev/null 2>&1; then
  echo 'u shoal-ingress - "Shoal ingress proxy"' | SYSTEMD_LOG_LEVEL=warning systemd-sysusers -
else
  useradd --system --user-group --home-dir / --shell /usr/sbin/nologin --comment 'Shoal ingress proxy' shoal-ingress
fi || echo "shoal: warning: this host cannot serve routes without the user shoal-ingress; run useradd --system --user-group shoal-ingress" >&2
