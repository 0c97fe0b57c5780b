//! The operator's explicit firewall rules apply to the clients of the ingress proxy, and a default denial does not. The
//! rules are those that the named tools write.

use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::Duration;

use shoal_agent::network::firewall::AllowRules;
use shoal_agent::network::kernel::Kernel as _;
use shoal_agent::network::kernel::linux::LinuxKernel;

use crate::dns::cluster;
use crate::firewall::{UFW, neighbour};
use crate::fixture::{HOST, host};
use crate::netns::{in_new_namespace, run};

const GOOD: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 65);
const BAD: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 66);
const PORT: u16 = 8_443;

/// Each firewall's rules, with the rule that then shuts out `BAD`. Both are arguments of `iptables`, separated by `;`.
const IPTABLES: [(&str, &str); 9] = [
    ("-P INPUT DROP", "-I INPUT 1 -s BAD -j DROP"),
    (
        "-P INPUT DROP",
        "-A INPUT -s BAD -m comment --comment 'not -j ACCEPT' -j DROP",
    ),
    (
        "-A INPUT -j LOG; -A INPUT -j REJECT",
        "-I INPUT -p tcp --dport PORT ! -s GOOD -j DROP",
    ),
    (
        "-A INPUT -p tcp -j REJECT; -A INPUT -i under0 -j DROP",
        "-I INPUT -s BAD -j DROP",
    ),
    (
        "-N wall; -A INPUT -i under0 -j wall; -A wall -j DROP",
        "-I wall -s BAD -j DROP",
    ),
    (
        "-N wall; -P INPUT DROP; -A INPUT -g wall",
        "-A wall -s BAD -j DROP",
    ),
    (
        "-P INPUT DROP",
        "-N cdn; -A cdn -s GOOD -j RETURN; -A cdn -j DROP; -A INPUT -j cdn",
    ),
    (
        "-P INPUT DROP",
        "-A INPUT -s GOOD -p tcp -m multiport --dports 8080,PORT -j ACCEPT",
    ),
    (
        "-P INPUT DROP",
        "-N f2b; -A f2b -s BAD -j REJECT; -A f2b -j RETURN; -I INPUT -p tcp --dport PORT -j f2b",
    ),
];

/// The same with commands of `nft`, for the base chain `in` with a drop policy and the empty chain `zone`.
const NFTABLES: [(&str, &str); 6] = [
    (
        "add rule inet wall in ct state vmap { established : accept, invalid : drop }",
        "add rule inet wall in ip saddr BAD drop",
    ),
    (
        "add rule inet wall in meta pkttype host limit rate 50/second reject",
        "insert rule inet wall in ip saddr BAD drop",
    ),
    (
        "add rule inet wall in iifname vmap { under0 : jump zone }; add rule inet wall zone drop",
        "insert rule inet wall zone ip saddr BAD drop",
    ),
    (
        "add rule inet wall in goto zone",
        "add rule inet wall zone tcp dport PORT ip saddr != GOOD drop",
    ),
    (
        "",
        "add rule inet wall in ip saddr GOOD tcp dport { 8080, PORT } accept",
    ),
    (
        "",
        "add chain inet wall f2b { type filter hook input priority -1; }; add rule inet wall f2b ip saddr BAD reject",
    ),
];

/// Each firewall has commands that load it from scratch, and commands that then shut out `BAD`.
fn assert_bans_apply(firewalls: Vec<(String, String)>, list: &'static str) {
    in_new_namespace(async move || {
        host();
        let clients = [neighbour("good0", GOOD), neighbour("bad0", BAD)];
        let _listener = TcpListener::bind((HOST, PORT)).expect("bind the proxy's port");
        let kernel = LinuxKernel::open().expect("netlink");
        let rules = AllowRules::from_view(&cluster()).with_proxy(Some([8_080, PORT]));
        let connects = |client: usize, timeout_ms| {
            let timeout = Duration::from_millis(timeout_ms);
            clients[client].within(async || TcpStream::connect_timeout(&(HOST, PORT).into(), timeout).is_ok())
        };
        for (load, ban) in firewalls {
            for (commands, is_banned) in [(&load, false), (&ban, true)] {
                run(&commands
                    .replace("GOOD", &GOOD.to_string())
                    .replace("BAD", &BAD.to_string())
                    .replace("PORT", &PORT.to_string()));
                let status = kernel.sync_firewall(Some(&rules)).await;
                let listed = run(list);
                assert!(
                    status.problems.is_empty() && connects(0, 20_000),
                    "{status:?}\n{listed}"
                );
                let is_restricted = commands.contains("8080,");
                assert_eq!(
                    status.installed.concat().contains("port 8443 is open only"),
                    is_restricted,
                    "{status:?}"
                );
                assert_eq!(
                    connects(1, if is_banned { 200 } else { 20_000 }),
                    !is_banned,
                    "{listed}"
                );
            }
            kernel.sync_firewall(None).await;
            assert!(!run(list).to_lowercase().contains("shoal"), "{}", run(list));
        }
    });
}

#[test]
fn explicit_iptables_rules_win() {
    let commands = |rules: &str| format!("iptables-nft {}", rules.replace("; ", " && iptables-nft "));
    let reset = commands("-P INPUT ACCEPT; -F; -X");
    let mut firewalls =
        Vec::from(IPTABLES.map(|(load, ban)| (format!("{reset} && {}", commands(load)), commands(ban))));
    firewalls.push((
        format!("iptables-nft-restore <<'X'\n{UFW}X"),
        commands("-A ufw-user-input -s BAD -j DROP"),
    ));
    assert_bans_apply(firewalls, "iptables-nft -S");
}

#[test]
fn explicit_nftables_rules_win() {
    let reset = "flush ruleset; add table inet wall; add chain inet wall zone; \
        add chain inet wall in { type filter hook input priority 0; policy drop; }";
    let firewalls = NFTABLES.map(|(load, ban)| (format!("nft '{reset}; {load}'"), format!("nft '{ban}'")));
    assert_bans_apply(firewalls.into(), "nft list ruleset");
}
