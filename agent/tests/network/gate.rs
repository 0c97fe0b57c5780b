//! The host's input rules decide who reaches a published port. Each case checks the port against the oracle: a process
//! that listens on the host itself, behind the same rules.

use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::Duration;

use shoal_agent::network::firewall::AllowRules;
use shoal_agent::network::kernel::Kernel as _;
use shoal_agent::network::kernel::linux::LinuxKernel;
use shoal_proto::object::service::{HostPort, IngressPort};

use crate::dns::{TASK, cluster, container};
use crate::firewall::{FIREWALLD, UFW, neighbour};
use crate::fixture::{HOST, host, reconcile, service};
use crate::netns::{NetNamespace, in_new_namespace, run};

const GOOD: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 65);
const BAD: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 66);
/// The published port. The host's own listener has the next one, and each rule covers both.
const PORT: u16 = 5_432;

/// The result of a firewall: the clients that get in, and what a deploy reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    Open,
    /// Open, but `BAD` is banned.
    Banned,
    /// A rule for the port admits only `GOOD`.
    Limited,
    Closed,
}
use Access::{Banned, Closed, Limited, Open};

/// Rules for `iptables`, separated by `;`, after a drop policy.
const IPTABLES: [(&str, Access); 13] = [
    (
        "-A INPUT -i lo -j ACCEPT; -A INPUT -p udp --dport 5432:5433 -j ACCEPT; -A INPUT -p tcp --dport 80 -j ACCEPT",
        Closed,
    ),
    (
        "-A INPUT -p tcp -m multiport --dports 22,5432:5433 -m comment --comment '-j DROP, it'\\''s \"ok\"' -j ACCEPT",
        Open,
    ),
    (
        "-A INPUT -i under+ -p tcp --syn -m conntrack --ctstate NEW -m limit --limit 99/s -j ACCEPT",
        Open,
    ),
    (
        "-A INPUT -i eth9 -j ACCEPT; -A INPUT -m state --state ESTABLISHED -j ACCEPT",
        Closed,
    ),
    (
        "-A INPUT -s GOOD -d 10.99.0.11 -p tcp --dport 5432:5433 -j ACCEPT",
        Limited,
    ),
    (
        "-A INPUT -m iprange --src-range 10.99.0.60-GOOD -p tcp --dport 5432:5433 -j ACCEPT",
        Limited,
    ),
    (
        "-N f2b; -A f2b -s BAD -j REJECT; -A f2b -j RETURN; -A INPUT -p tcp -j f2b; -A INPUT -j ACCEPT",
        Banned,
    ),
    (
        "-N f2b; -A f2b -s BAD -j REJECT; -A INPUT -p tcp --dport 5432:5433 -j f2b",
        Closed,
    ),
    (
        "-P INPUT ACCEPT; -A INPUT -j LOG; -A INPUT -p tcp -j REJECT",
        Closed,
    ),
    (
        "-P INPUT ACCEPT; -A INPUT -p tcp ! --dport 5432:5433 -j DROP; -A INPUT -p tcp --tcp-flags ALL NONE -j DROP",
        Open,
    ),
    ("-N zone; -A INPUT -g zone; -A INPUT -j ACCEPT", Closed),
    (
        "-N ok; -A ok -s GOOD -j ACCEPT; -A INPUT -p tcp --dport 5432:5433 -j ok",
        Limited,
    ),
    (
        "-A INPUT -m recent --update --seconds 30 --hitcount 6 -j DROP; -A INPUT -m addrtype --dst-type LOCAL -j ACCEPT",
        Open,
    ),
];

/// The same for `nft`, in the base chain `in` of a table that also has the chain `zone`, a set and a map.
const NFTABLES: [(&str, Access); 12] = [
    (
        "ct state vmap { established : accept, invalid : drop }; iif lo accept; tcp dport { 22, 80 } accept",
        Closed,
    ),
    ("ct state new tcp dport 5432-5433 counter accept", Open),
    (
        "tcp flags & (fin|syn|rst|ack) != syn drop; tcp flags syn tcp dport > 1024 limit rate 99/second accept",
        Open,
    ),
    ("tcp dport < 5432 accept; tcp dport >= 5434 accept", Closed),
    ("ip saddr @office tcp dport { 5432, 5433 } accept", Limited),
    (
        "ip saddr . tcp dport { GOOD . 5432, GOOD . 5433 } accept",
        Limited,
    ),
    (
        "ip6 saddr != ::1 accept; meta nfproto ipv6 accept; udp dport 5432-5433 accept",
        Closed,
    ),
    (
        "ip saddr { BAD, 192.0.2.0/24 } reject; meta l4proto { tcp, udp } th dport 5000-6000 accept",
        Banned,
    ),
    ("iifname vmap { lo : accept, under0 : jump zone }", Open),
    (
        "iifname != { eth8, under0 } accept; meta protocol vmap { ip6 : goto zone }",
        Closed,
    ),
    ("tcp dport vmap @ports", Open),
    (
        "fib daddr type != local drop; meta pkttype != host drop; limit rate over 99/second drop; accept",
        Open,
    ),
];

/// Runs each command that loads a firewall, and checks its effect.
fn assert_access(cases: Vec<(String, Access)>) {
    in_new_namespace(async move || {
        host();
        run("ip route add default via 10.99.0.1");
        let (clients, task) = (
            [neighbour("good0", GOOD), neighbour("bad0", BAD)],
            container("task1", TASK),
        );
        let _listeners = [
            task.within(async || TcpListener::bind((TASK, 80)).expect("bind the task's port")),
            TcpListener::bind((HOST, PORT + 1)).expect("bind the host's port"),
        ];
        let mut view = cluster();
        view.overlay.obeys_firewall = true;
        view.services
            .entry(service(1))
            .and_modify(|web| web.ports = vec![IngressPort::tcp(PORT, 80)]);
        let rules = AllowRules::from_view(&view);
        for (load, access) in cases {
            // A new agent does not wait for a firewall to settle.
            let kernel = LinuxKernel::open().expect("netlink");
            run(&load
                .replace("GOOD", &GOOD.to_string())
                .replace("BAD", &BAD.to_string()));
            reconcile(&kernel, &view).await;
            let status = kernel.sync_firewall(Some(&rules)).await;
            let context = format!(
                "{load}\n{status:?}\n{}",
                run("nft list table ip shoal-gate 2>&1 || true")
            );
            assert!(status.problems.is_empty(), "{context}");
            for (client, is_admitted) in clients.iter().zip([access != Closed, matches!(access, Open)]) {
                let results = [PORT, PORT + 1].map(|port| connects(client, port, is_admitted));
                assert_eq!(results, [is_admitted; 2], "{context}");
            }
            let closed = status
                .policies
                .expect("the rules are read")
                .closed(&[HostPort::tcp(PORT, 80)]);
            let reported = closed
                .first()
                .map_or(Open, |closed| if closed.is_limited { Limited } else { Closed });
            assert_eq!(
                reported,
                if access == Banned { Open } else { access },
                "{context}"
            );
            if access == Closed
                && !closed[0].command.contains("ufw")
                && !closed[0].command.contains("firewall-cmd")
            {
                run(&closed[0].command);
                kernel.sync_firewall(Some(&rules)).await;
                assert!(connects(&clients[1], PORT, true), "{closed:?}");
            }
            kernel.sync_firewall(None).await;
            assert!(!run("nft list tables").contains("shoal-gate"));
        }
    });
}

/// Waits long only for a connection that should succeed.
fn connects(client: &NetNamespace, port: u16, should: bool) -> bool {
    let timeout = Duration::from_millis(if should { 20_000 } else { 200 });
    client.within(async || TcpStream::connect_timeout(&(HOST, port).into(), timeout).is_ok())
}

#[test]
fn iptables_rules_decide() {
    let commands = |(rules, access): (&str, _)| {
        let rules =
            format!("-F; -X; -P INPUT DROP; {rules}; -I INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT");
        (
            format!("iptables-nft {}", rules.replace("; ", " && iptables-nft ")),
            access,
        )
    };
    let mut cases = Vec::from(IPTABLES.map(commands));
    cases.push((format!("iptables-nft-restore <<'X'\n{UFW}X"), Closed));
    cases.push((
        format!("nft flush ruleset && iptables-legacy-restore <<'X'\n{UFW}X"),
        Closed,
    ));
    assert_access(cases);
}

#[test]
fn nftables_rules_decide() {
    let table = |(rules, access)| {
        let sets = "set office { type ipv4_addr; flags interval, timeout; elements = { GOOD timeout 1h, 192.0.2.0/24 }; }; \
            map ports { type inet_service : verdict; elements = { 5432 : accept, 5433 : jump zone }; }";
        let base = format!(
            "chain in {{ type filter hook input priority 0; policy drop; ct state established accept; {rules}; }}"
        );
        (
            format!("nft 'flush ruleset; table inet wall {{ chain zone {{ accept; }}; {sets}; {base}; }}'"),
            access,
        )
    };
    let mut cases = Vec::from(NFTABLES.map(table));
    cases.push((
        format!("nft flush ruleset && nft -f - <<'X'\n{FIREWALLD}X"),
        Closed,
    ));
    // `iptables-save` succeeds for this table, but lists nothing.
    let native = "table ip filter { chain INPUT { type filter hook input priority 0; policy drop; \
        ct state established,related accept; tcp dport { 22, 80 } accept; }; }";
    cases.push((format!("nft 'flush ruleset; {native}'"), Closed));
    assert_access(cases);
}

/// Loads a firewall that opens `PORT + 1` to everyone, and the ports around it to `GOOD`. nftables rejects the translation,
/// because the chains for UDP are nested too deeply.
fn load_untranslatable_firewall() {
    let chains = String::from_iter((0..=20).map(|depth| format!(":d{depth} - [0:0]\n")));
    let jumps = String::from_iter((0..20).map(|depth| format!("-A d{depth} -j d{}\n", depth + 1)));
    run(&format!(
        "iptables-legacy-restore <<'X'\n*filter\n:INPUT DROP [0:0]\n{chains}{jumps}-A d20 -j DROP\n-A INPUT -p udp -j d0\n\
         -A INPUT -p tcp --dport 5433 -j ACCEPT\n-A INPUT -s {GOOD} -p tcp --dport 5432:5434 -j ACCEPT\nCOMMIT\nX"
    ));
}

/// Publishes `count` ports from `PORT` on, in the agent's order: the firewall first. Returns the firewall's problems.
async fn publish(kernel: &LinuxKernel, count: u16) -> String {
    let mut view = cluster();
    view.overlay.obeys_firewall = true;
    let ports = (PORT..PORT + count).map(|port| IngressPort::tcp(port, 80));
    view.services
        .entry(service(1))
        .and_modify(|web| web.ports = ports.collect());
    let status = kernel.sync_firewall(Some(&AllowRules::from_view(&view))).await;
    reconcile(kernel, &view).await;
    status.problems.concat()
}

#[test]
fn failed_gate_opens_no_restricted_port_after_a_boot() {
    in_new_namespace(async || {
        host();
        let (good, bad) = (neighbour("good0", GOOD), neighbour("bad0", BAD));
        let task = container("task1", TASK);
        let _listener = task.within(async || TcpListener::bind((TASK, 80)).expect("bind the task's port"));
        let kernel = LinuxKernel::open().expect("netlink");
        load_untranslatable_firewall();
        let problems = publish(&kernel, 2).await;
        assert!(problems.contains("may stay closed"), "{problems}");
        assert!(connects(&bad, PORT + 1, true) && !connects(&bad, PORT, false));

        run("iptables-legacy -F d0");
        assert_eq!(publish(&kernel, 2).await, "");
        assert!(connects(&good, PORT, true) && !connects(&bad, PORT, false));
    });
}

#[test]
fn failed_gate_keeps_a_serving_port_and_holds_a_new_one() {
    in_new_namespace(async || {
        host();
        let (bad, task) = (neighbour("bad0", BAD), container("task1", TASK));
        let _listener = task.within(async || TcpListener::bind((TASK, 80)).expect("bind the task's port"));
        let kernel = LinuxKernel::open().expect("netlink");
        assert_eq!(publish(&kernel, 1).await, "");
        load_untranslatable_firewall();
        // The second kernel is that of a restarted agent.
        for kernel in [kernel, LinuxKernel::open().expect("netlink")] {
            assert_ne!(publish(&kernel, 3).await, "");
            assert!(connects(&bad, PORT, true) && !connects(&bad, PORT + 2, false));
        }
    });
}

#[test]
fn gate_returns_with_the_ports_after_a_flush() {
    in_new_namespace(async || {
        host();
        let (mut view, kernel) = (cluster(), LinuxKernel::open().expect("netlink"));
        view.overlay.obeys_firewall = true;
        run(&format!("nft -f - <<'X'\n{FIREWALLD}X"));
        kernel.sync_firewall(Some(&AllowRules::from_view(&view))).await;
        run("nft flush ruleset");
        reconcile(&kernel, &view).await;
        run("nft list table ip shoal-gate");
    });
}
