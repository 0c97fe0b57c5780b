# Packs the tree that deploy/packaging/native has prepared. The programs are already built and stripped.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

Name: shoal
Version: %{shoal_version}
Release: %{shoal_release}
Summary: Cluster scheduler for Docker Engines
License: Apache-2.0
Requires: nftables, iproute

%description
Shoal deploys Compose files to a cluster of hosts that run a plain Docker
Engine, with the concepts and commands of Docker Swarm mode.

This package holds the manager, the node agent, the ingress proxy and the
command-line client.

%install
cp -a %{source_dir}/root/. %{buildroot}
install -D -m 644 -t %{buildroot}/usr/share/licenses/shoal %{source_dir}/source/LICENSE

%post
/usr/lib/shoal/after-install.sh

%preun
[ "$1" != 0 ] || /usr/lib/shoal/before-remove.sh

%postun
[ ! -d /run/systemd/system ] || systemctl daemon-reload

%files
/usr/bin/shoal*
/usr/lib/shoal
/usr/lib/systemd/system/shoal-*
/usr/share/bash-completion/completions/shoal
/usr/share/fish/vendor_completions.d/shoal.fish
/usr/share/zsh/site-functions/_shoal
%doc /usr/share/doc/shoal
%doc /usr/share/man/man?/shoal*
%license /usr/share/licenses/shoal
