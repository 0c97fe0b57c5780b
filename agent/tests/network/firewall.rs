//! Tests of the host firewall integration against the rules that ufw and firewalld install. Cluster traffic
//! passes, other traffic is still dropped, Shoal's rules are restored after a reload, and leaving removes
//! them all.
//!
//! `host()` sets up the test's network namespace as node 1 (10.99.0.11) of three, with the bridge of one
//! network, 10.128.0.0/16, and its port `veth1`. `cluster()` is that node's view, the network state that the
//! managers send to it, with one local task of the service `web`.

use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::network::dns::{DnsServer, DnsServerConfig};
use shoal_agent::network::firewall::{AllowRules, find_blocking_rules};
use shoal_agent::network::kernel::linux::LinuxKernel;
use shoal_agent::network::model::view::View;
use shoal_agent::network::probe::Probes;
use shoal_agent::network::reconciler::FirewallReconciler;
use shoal_proto::object::port_set::PortSet;
use tokio::task::spawn_blocking;

use crate::dns::{GATEWAY, TASK, cluster, container};
use crate::fixture::{HOST, host, reconcile};
use crate::netns::{NetNamespace, in_new_namespace, run, wait_until};

/// The UDP port of the reachability probes between nodes.
const PROBE_PORT: u16 = 4_603;
/// The address of the sample cluster's second node.
const PEER: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 12);
const OUTSIDER: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 66);

/// The rules of ufw 0.36 after `ufw enable`, without those for unrelated protocols.
pub(crate) const UFW: &str = "*filter
:INPUT DROP [0:0]
:FORWARD DROP [0:0]
:OUTPUT ACCEPT [0:0]
:ufw-before-input - [0:0]
:ufw-before-forward - [0:0]
:ufw-user-input - [0:0]
:ufw-not-local - [0:0]
-A INPUT -j ufw-before-input
-A FORWARD -j ufw-before-forward
-A ufw-before-input -i lo -j ACCEPT
-A ufw-before-input -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A ufw-before-input -m conntrack --ctstate INVALID -j DROP
-A ufw-before-input -p icmp --icmp-type echo-request -j ACCEPT
-A ufw-before-input -j ufw-not-local
-A ufw-before-input -j ufw-user-input
-A ufw-before-forward -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A ufw-not-local -m addrtype --dst-type LOCAL -j RETURN
-A ufw-not-local -j DROP
-A ufw-user-input -p tcp --dport 22 -j ACCEPT
COMMIT
";

/// The rules of an Engine older than version 28, with its default bridge. They also serve as the ip6tables
/// rules of an Engine that manages IPv6, which is the default from version 27.
pub(crate) const DOCKER: &str = "*filter
:DOCKER-USER - [0:0]
:DOCKER-ISOLATION-STAGE-1 - [0:0]
:DOCKER-ISOLATION-STAGE-2 - [0:0]
-A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A FORWARD -i docker0 ! -o docker0 -j ACCEPT
-I FORWARD -j DOCKER-ISOLATION-STAGE-1
-I FORWARD -j DOCKER-USER
-A DOCKER-ISOLATION-STAGE-1 -i shl+ ! -o shl+ -j DOCKER-ISOLATION-STAGE-2
-A DOCKER-ISOLATION-STAGE-1 -j RETURN
-A DOCKER-ISOLATION-STAGE-2 -o shl+ -j DROP
-A DOCKER-ISOLATION-STAGE-2 -j RETURN
-A DOCKER-USER -j RETURN
COMMIT
";

/// Installs the ufw and Engine rules on a host.
pub(crate) fn install_firewall(host: &NetNamespace) {
    for rules in [UFW, DOCKER] {
        host.run(&format!("iptables-nft-restore --noflush <<'X'\n{rules}X"));
    }
}

/// Adds Shoal's allow rules for `view` to the host's firewalls. Asserts that there are no problems and that
/// one of the reported chains contains `expected_chain`.
pub(crate) fn allow_cluster_traffic(host: &NetNamespace, view: &View, expected_chain: &str) {
    host.within(async || {
        let reconciler = FirewallReconciler::start(
            Arc::new(LinuxKernel::open().expect("netlink")),
            Probes::default(),
            PathBuf::new(),
        );
        reconciler.set_view(&Arc::new(view.clone()), None, &PortSet::default());
        let mut state = reconciler.status();
        let status = state.wait_for(|state| !state.installed.is_empty());
        let status = tokio::time::timeout(Duration::from_secs(20), status).await;
        let status = status
            .expect("the rules are installed before the timeout")
            .expect("the reconciler is running")
            .clone();
        assert!(
            status.installed.iter().any(|line| line.contains(expected_chain)),
            "{status:?}"
        );
        assert!(status.problems.is_empty(), "{status:?}");
    });
}

/// The nftables rules of firewalld 2 with the `public` zone.
pub(crate) const FIREWALLD: &str = "table inet firewalld {
    chain filter_INPUT {
        type filter hook input priority filter + 10; policy accept;
        ct state { established, related } accept
        iifname \"lo\" accept
        ct state invalid drop
        jump filter_INPUT_ZONES
        reject with icmpx admin-prohibited
    }
    chain filter_FORWARD {
        type filter hook forward priority filter + 10; policy accept;
        ct state { established, related } accept
        ct status dnat accept
        iifname \"lo\" accept
        ct state invalid drop
        reject with icmpx admin-prohibited
    }
    chain filter_INPUT_ZONES { goto filter_IN_public; }
    chain filter_IN_public { tcp dport 22 accept; }
}
";

/// The commands that reload a firewall from scratch and list its rules.
struct Firewall {
    load: String,
    list: &'static str,
}

fn ufw(program: &str, list: &'static str) -> Firewall {
    Firewall {
        load: format!("{program}-restore <<'X'\n{UFW}X"),
        list,
    }
}

fn firewalld() -> Firewall {
    Firewall {
        load: format!("nft delete table inet firewalld 2>/dev/null; nft -f - <<'X'\n{FIREWALLD}X"),
        list: "nft list table inet firewalld",
    }
}

/// Creates another host on the nodes' network.
pub(crate) fn neighbour(port: &str, address: Ipv4Addr) -> NetNamespace {
    let namespace = NetNamespace::new();
    let pid = namespace.pid();
    run(&format!(
        "ip link add {port} type veth peer name eth0 netns {pid} && ip link set {port} master under0 up"
    ));
    namespace.run(&format!(
        "ip addr add {address}/24 dev eth0 && ip link set eth0 up"
    ));
    namespace
}

/// The traffic sources of a test, and the node's sockets.
struct Clients {
    peer: NetNamespace,
    outsider: NetNamespace,
    task: NetNamespace,
    probes: UdpSocket,
    other_listener: TcpListener,
}

impl Clients {
    fn new() -> Self {
        let probes = UdpSocket::bind((HOST, PROBE_PORT)).expect("bind the probe port");
        probes
            .set_read_timeout(Some(Duration::from_millis(300)))
            .expect("set the read timeout");
        Self {
            peer: neighbour("peer0", PEER),
            outsider: neighbour("outsider0", OUTSIDER),
            task: container("task1", TASK),
            probes,
            other_listener: TcpListener::bind((HOST, 4604)).expect("bind an unrelated port"),
        }
    }

    /// Sends a probe from another host and returns whether it arrives.
    fn probe(&self, from: &NetNamespace) -> bool {
        from.within(async || {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).expect("a port");
            socket.send_to(b"probe", (HOST, PROBE_PORT)).expect("sent");
        });
        self.probes.recv_from(&mut [0; 16]).is_ok()
    }

    /// Returns whether the peer can connect to a listener on a port that the cluster does not use.
    fn reaches_other_port(&self) -> bool {
        let address = self.other_listener.local_addr().expect("the listener is bound");
        self.peer
            .within(async || TcpStream::connect_timeout(&address, Duration::from_millis(300)).is_ok())
    }

    fn resolves(&self) -> bool {
        let lookup = format!("timeout 2 busybox nslookup -type=a web {GATEWAY}");
        self.task.try_run(&lookup).is_ok()
    }
}

/// Lists the firewall's rules without comments and counters.
fn rules(firewall: &Firewall) -> Vec<String> {
    let text = run(firewall.list);
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let lines = lines.map(|line| line.split(" [").next().unwrap_or_default().to_owned());
    lines.collect()
}

/// Runs the full scenario against one firewall: blocked, allowed, reloaded and cleaned up.
fn run_scenario(firewall: Firewall) {
    in_new_namespace(async || {
        host();
        let view = cluster();
        let clients = Clients::new();
        let kernel = LinuxKernel::open().expect("netlink");
        reconcile(&kernel, &view).await;
        run(&firewall.load);
        let before = rules(&firewall);
        let view = Arc::new(view);
        let dns = DnsServer::start(DnsServerConfig::default());
        let reconciler = FirewallReconciler::start(Arc::new(kernel), Probes::default(), PathBuf::new());
        dns.set_view(Arc::clone(&view));
        // Without the allow rules, the firewall blocks cluster traffic.
        let blocked = spawn_blocking(move || {
            assert!(
                !clients.probe(&clients.peer) && !clients.resolves(),
                "the firewall blocks traffic without the allow rules"
            );
            clients
        });
        let clients = blocked.await.expect("the client checks pass");
        // The allow rules let only cluster traffic pass.
        reconciler.set_view(&view, None, &PortSet::default());
        let mut state = reconciler.status();
        let status = tokio::time::timeout(
            Duration::from_secs(20),
            state.wait_for(|state| !state.installed.is_empty()),
        );
        let status = status
            .await
            .expect("the rules are installed before the timeout")
            .expect("the reconciler is running")
            .clone();
        let installed = status.installed.join("\n");
        assert!(
            installed.contains("DNS queries") && installed.contains("published ports"),
            "{status:?}"
        );
        assert!(status.problems.is_empty(), "{status:?}");
        let load = firewall.load.clone();
        let calls = spawn_blocking(move || {
            wait_until("probes and DNS queries pass the firewall", || {
                clients.probe(&clients.peer) && clients.resolves()
            });
            assert!(
                !clients.probe(&clients.outsider),
                "the probe port is open to hosts outside the cluster"
            );
            assert!(!clients.reaches_other_port(), "an unrelated port was opened");
            // A reload deletes the allow rules, and the reconciler restores them.
            run(&load);
            wait_until("probes and DNS queries pass the firewall after a reload", || {
                clients.probe(&clients.peer) && clients.resolves()
            });
        });
        calls.await.expect("the client checks pass");
        // Leaving the cluster removes the allow rules.
        reconciler.clear();
        let cleared = tokio::time::timeout(Duration::from_secs(20), state.wait_for(|state| state.cleared));
        cleared
            .await
            .expect("the rules are removed before the timeout")
            .expect("the reconciler is running");
        assert_eq!(rules(&firewall), before, "all managed rules are removed");
    });
}

#[test]
fn works_with_ufw_on_iptables_nft() {
    run_scenario(ufw("iptables-nft", "iptables-nft-save -t filter"));
}

#[test]
fn works_with_ufw_on_iptables_legacy() {
    run_scenario(ufw("iptables-legacy", "iptables-legacy-save -t filter"));
}

#[test]
fn works_with_firewalld() {
    run_scenario(firewalld());
}

#[test]
fn leaves_a_host_without_a_firewall_unchanged() {
    in_new_namespace(async || {
        host();
        let (list_legacy_tables, list_nft_rules) = (
            "cat /proc/thread-self/net/ip_tables_names 2>/dev/null; true",
            "nft list ruleset",
        );
        let before = (run(list_legacy_tables), run(list_nft_rules));
        let reconciler = FirewallReconciler::start(
            Arc::new(LinuxKernel::open().expect("netlink")),
            Probes::default(),
            PathBuf::new(),
        );
        reconciler.set_view(&Arc::new(cluster()), None, &PortSet::default());
        reconciler.clear();
        let mut state = reconciler.status();
        let cleared = tokio::time::timeout(Duration::from_secs(20), state.wait_for(|state| state.cleared));
        cleared
            .await
            .expect("the cleanup finishes before the timeout")
            .expect("the reconciler is running");
        assert_eq!((run(list_legacy_tables), run(list_nft_rules)), before);
    });
}

#[test]
fn reports_a_blocking_rule_with_the_command_that_removes_it() {
    in_new_namespace(async || {
        host();
        let (allow_rules, peers) = (AllowRules::from_view(&cluster()), [PEER].into());
        // Both rules drop the tunnel's UDP port, 4788, in a chain that Shoal's rules cannot precede.
        for fault in [
            "nft 'add table inet strict; add chain inet strict early { type filter hook prerouting priority -300; }'
             nft 'add rule inet strict early ip saddr 10.99.0.0/24 udp dport { 53, 4780-4790 } counter drop'",
            "iptables-nft -t raw -A OUTPUT -d 10.99.0.12 -p udp --dport 4788 -j DROP",
        ] {
            let none = Vec::<String>::new();
            assert_eq!(find_blocking_rules(&allow_rules, &peers).await, none, "before {fault}");
            run(fault);
            let blocking = find_blocking_rules(&allow_rules, &peers).await;
            assert!(blocking.len() == 1 && blocking[0].contains("UDP port 4788"), "{blocking:?}");
            let line = blocking[0].split('`').nth(1).expect("the message contains a command");
            run(line);
            assert_eq!(find_blocking_rules(&allow_rules, &peers).await, none, "after `{line}`");
        }
    });
}
