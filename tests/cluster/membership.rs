//! Node identity and membership: join tokens, removal, leaving, cloned hosts, promotion and demotion, and the
//! error message for each rejected join.
//!
//! `Cluster::new(N, M)` forms a cluster of the test hosts h1 to hN, of which the first M are managers.
//! `Cluster::form_with(bed, M, A)` takes a bed (a set of test hosts), and joins its first M hosts as managers
//! and its first A as agents. A daemon is `waiting` while it belongs to no cluster.

use std::time::{Duration, Instant};

use shoal_bed::{Bed, Host, Options, Output, Result, wait_for};
use shoal_tests::cluster::{Cluster, PORT};

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn init_and_join_are_idempotent() -> Result<()> {
    let cluster = Cluster::new(2, 1)?;
    let (first, second) = (cluster.bed.host(1), cluster.bed.host(2));
    assert!(first.sh("shoal-manager init")?.contains("already exists"));
    let token = first.sh("shoal cluster join-token worker --quiet")?;
    second.sh(&format!(
        "shoal-agent join {}:{PORT} --token {token}",
        first.address()
    ))?;
    assert_eq!(cluster.list("node ls")?.len(), 2);
    let out = second.exec("shoal-manager init")?;
    assert!(
        !out.success(),
        "init succeeded on a host that is already a worker"
    );
    assert!(out.text().contains("join that cluster"), "{}", out.text());
    Ok(())
}

#[test]
fn manager_behind_a_firewall_fails_to_join_and_leaves_no_node() -> Result<()> {
    let cluster = Cluster::form_with(Bed::new(2)?, 1, 1)?;
    let (first, second) = (cluster.bed.host(1), cluster.bed.host(2));
    let token = cluster.ok("cluster join-token manager --quiet")?;
    let join = format!("shoal-manager join {}:{PORT} --token {token}", first.address());
    second.sh(&format!("iptables -I INPUT -p tcp --dport {PORT} -j DROP"))?;
    let error = second.expect_failure(&join)?;
    assert!(error.contains("firewall"), "{error}");
    first.wait_sh("one node", TIMEOUT, "test $(shoal node ls --quiet | wc -l) = 1")?;
    second.sh(&format!("iptables -D INPUT 1 && {join}"))?;
    assert_eq!(cluster.list("node ls")?.len(), 2);
    Ok(())
}

#[test]
fn rejects_a_token_of_another_cluster() -> Result<()> {
    let other_cluster = Cluster::new(1, 1)?;
    let cluster = Cluster::new(1, 1)?;
    let other_token = other_cluster.ok("cluster join-token worker --quiet")?;
    let host = cluster.bed.host(1);
    // The host is already a member, so the error names its cluster. No manager runs at this address.
    let out = host.exec(&format!(
        "shoal-agent join 10.99.0.1:{PORT} --token {other_token}"
    ))?;
    assert!(!out.success(), "{}", out.text());
    let id = cluster.ok("cluster status --format json")?;
    let id: serde_json::Value = serde_json::from_str(&id).expect("status is JSON");
    assert!(
        out.text().contains(id["ID"].as_str().expect("an id")),
        "{}",
        out.text()
    );
    Ok(())
}

#[test]
fn invalid_tokens_are_rejected_with_the_reason() -> Result<()> {
    let bed = Bed::new(2)?;
    let cluster = Cluster::form_with(bed, 1, 0)?;
    let (first, second) = (cluster.bed.host(1), cluster.bed.host(2));
    let token = |role: &str| cluster.ok(&format!("cluster join-token {role} --quiet"));
    // Prepare a token that has expired, one that was rotated and one that was already used.
    let expiring = token("manager --one-use --valid 1s")?;
    let issued_at = Instant::now();
    let (rotated, manager_token) = (token("worker")?, token("manager")?);
    let current = token("worker --rotate")?;
    assert_ne!(rotated, current);
    let join = |host: &Host, daemon: &str, token: &str| join_with(&cluster, host, daemon, token);
    let one_use = token("worker --one-use")?;
    join(first, "shoal-agent", &one_use)?.ok()?;
    wait_for("the short-lived token to expire", TIMEOUT, || {
        let age = issued_at.elapsed();
        if age > Duration::from_millis(1_200) {
            Ok(())
        } else {
            Err(format!("{age:?}"))
        }
    })?;

    // Each bad token is rejected on h2 with its reason, and is not printed.
    let truncated = &current[..current.len() - 3];
    let (agent, manager_daemon) = ("shoal-agent", "shoal-manager");
    for (daemon, bad_token, expected) in [
        (
            agent,
            rotated.as_str(),
            "was rotated, or was not issued by this cluster",
        ),
        (agent, "SHOAL-1-nonsense", "not a join token: expected SHOAL-1-"),
        (agent, "SWMTKN-1-2-3", "this is a docker swarm token"),
        (
            agent,
            truncated,
            "the join token's secret is malformed: check that the whole token was copied",
        ),
        (
            agent,
            &manager_token,
            "print it with `shoal cluster join-token worker`",
        ),
        (
            manager_daemon,
            &current,
            "this is the worker token, but the manager token is required",
        ),
        (agent, &one_use, "the one-use join token was already used "),
        (
            agent,
            &one_use,
            "with `shoal cluster join-token worker --one-use`",
        ),
        (manager_daemon, &expiring, "the one-use join token expired "),
        (
            manager_daemon,
            &expiring,
            "with `shoal cluster join-token manager --one-use`",
        ),
    ] {
        let out = join(second, daemon, bad_token)?;
        assert_eq!(out.code, Some(1), "{expected}: {}", out.text());
        assert!(out.stderr.contains(expected), "{expected}: {}", out.text());
        assert!(
            !out.text().contains(bad_token),
            "the output contains the token: {}",
            out.text()
        );
    }
    join(second, "shoal-agent", &current)?.ok()?;
    cluster.wait_ready(2)
}

fn join_with(cluster: &Cluster, host: &Host, daemon: &str, token: &str) -> Result<Output> {
    let address = cluster.bed.host(1).address();
    host.exec(&format!("{daemon} join {address}:{PORT} --token {token}"))
}

/// Waits until the host's agent has been rejected and has exited. Returns the tail of its log.
fn wait_rejected(host: &Host) -> Result<String> {
    host.wait_sh(
        "the agent to be rejected and exit",
        TIMEOUT,
        "! systemctl is-active shoal-agent",
    )?;
    Ok(host.log_tail("shoal-agent"))
}

#[test]
fn force_removed_node_cleans_up_and_cannot_reconnect() -> Result<()> {
    let cluster = Cluster::new(3, 1)?;
    let third = cluster.bed.host(3);
    cluster.bed.host(1).sh("echo hush | shoal secret create word -")?;
    cluster.ok("service create --name web --mode global --secret word --no-resolve-image shoal/web:1")?;
    cluster.wait_running("web", 3, TIMEOUT)?;
    third.sh("test -n \"$(find /run/shoal/secrets -type f)\"")?;
    cluster.ok("node rm --force h3")?;
    third.wait_sh(
        "the live node's containers and secrets to be deleted",
        TIMEOUT,
        IS_CLEAN,
    )?;
    assert_eq!(cluster.list("node ls")?.len(), 2);
    // systemd must not restart a removed agent in a loop.
    let count_restarts = "systemctl show -p NRestarts --value shoal-agent";
    let restarts = third.sh(count_restarts)?;

    // A node that is removed while unplugged cleans up when it reconnects.
    cluster.bed.host(2).unplug()?;
    cluster.ok("node rm --force h2")?;
    cluster.bed.host(2).plug()?;
    cluster.bed.host(2).wait_sh(
        "the removed node's agent to log its removal",
        TIMEOUT,
        "journalctl -u shoal-agent | grep -q 'was removed\\|is no longer a cluster member'",
    )?;
    let reconnected = "the reconnected node's containers and secrets to be deleted";
    cluster.bed.host(2).wait_sh(reconnected, TIMEOUT, IS_CLEAN)?;
    assert_eq!(
        third.sh(count_restarts)?,
        restarts,
        "the removed node's agent is in a restart loop"
    );
    assert_eq!(cluster.list("node ls")?.len(), 1);
    Ok(())
}

#[test]
fn node_removal_drains_tasks_and_revokes_the_certificate() -> Result<()> {
    let cluster = Cluster::new(2, 1)?;
    let second = cluster.bed.host(2);
    cluster.bed.host(1).sh("echo hush | shoal secret create word -")?;
    cluster.ok("network create net")?;
    cluster.ok(
        "service create --name web --replicas 2 --secret word --network net --no-resolve-image shoal/web:1",
    )?;
    second.sh("test -n \"$(find /run/shoal/secrets -type f)\"")?;
    second.sh("docker network ls -q -f label=io.shoal.cluster | grep -q .")?;
    second.wait_sh("a copy of the data directory", TIMEOUT, COPY_DATA_DIR)?;
    cluster.ok("node rm h2")?;
    // When the command returns, the node's tasks already run on another node.
    assert!(
        cluster
            .wait_running("web", 2, TIMEOUT)?
            .iter()
            .all(|task| task.host == 1)
    );
    second.wait_sh(
        "containers, networks and secrets to be removed",
        TIMEOUT,
        IS_CLEAN,
    )?;
    second.wait_sh("the agent to exit", TIMEOUT, "! systemctl is-active shoal-agent")?;
    // Restoring a backup of the disk does not restore the membership.
    second.sh(
        "rm -rf /var/lib/shoal/* && cp -a /root/data-copy/. /var/lib/shoal/ && systemctl start shoal-agent",
    )?;
    let log = wait_rejected(second)?;
    assert!(
        log.contains("the certificate's holder is no longer a cluster member") || log.contains("was removed"),
        "{log}"
    );
    assert_eq!(cluster.list("node ls")?.len(), 1);
    // With a token, the host joins as a new node.
    second.sh("systemctl start shoal-agent")?;
    second.wait_sh(
        "the agent to be in the waiting state",
        TIMEOUT,
        "shoal-agent status | grep -q waiting",
    )?;
    second.sh(&join_command(&cluster, "worker")?)?;
    cluster.wait_ready(2)
}

#[test]
fn leaving_node_cleans_up_and_can_rejoin() -> Result<()> {
    let cluster = Cluster::new(2, 1)?;
    let (first, second) = (cluster.bed.host(1), cluster.bed.host(2));
    first.sh("echo hush | shoal secret create word - && shoal network create net")?;
    cluster.ok(
        "service create --name web --mode global --secret word --network net --no-resolve-image shoal/web:1",
    )?;
    cluster.wait_running("web", 2, TIMEOUT)?;
    let output = second.sh("shoal-agent leave")?;
    assert!(output.contains("this host left the cluster"), "{output}");
    second.sh(IS_CLEAN)?;
    second.wait_sh(
        "the agent to be in the waiting state",
        TIMEOUT,
        "shoal-agent status | grep -q waiting",
    )?;
    let out = second.exec("shoal-agent leave")?;
    assert!(
        !out.success() && out.text().contains("is not in a cluster"),
        "{}",
        out.text()
    );
    second.sh(&join_command(&cluster, "worker")?)?;
    cluster.wait_running("web", 2, TIMEOUT)?;
    check_forced_leave(&cluster)
}

/// `leave --force` works while the managers are unreachable and the Engine is dead, and reports the objects
/// that it could not remove.
fn check_forced_leave(cluster: &Cluster) -> Result<()> {
    let second = cluster.bed.host(2);
    second.wait_sh("a copy of the data directory", TIMEOUT, COPY_DATA_DIR)?;
    let secrets = "find /run/shoal/secrets -type f | wc -l";
    second.wait_sh("a task's secret", TIMEOUT, &format!("[ $({secrets}) = 1 ]"))?;
    second.unplug()?;
    second.engine_kill()?;
    let out = second.exec("shoal-agent leave")?;
    assert_eq!(out.code, Some(1), "{}", out.text());
    for expected in [
        "cannot leave the cluster",
        "the Docker Engine is unreachable",
        "use --force",
    ] {
        assert!(out.stderr.contains(expected), "{expected}: {}", out.text());
    }
    let out = second.exec("shoal-agent leave --force")?;
    assert!(
        out.success() && out.stdout.contains("its volumes were kept"),
        "{}",
        out.text()
    );
    let expected = "cluster containers and networks may remain";
    assert!(out.stderr.contains(expected), "{}", out.text());
    assert_eq!(
        second.sh(secrets)?,
        "0",
        "secrets remain after leaving the cluster"
    );
    second.wait_sh(
        "the agent to be in the waiting state",
        TIMEOUT,
        "shoal-agent status | grep -q waiting",
    )?;
    // The printed cleanup commands must work.
    second.engine_start()?;
    for command in out.stderr.split('`').filter(|part| part.starts_with("docker ")) {
        second.sh(command)?;
    }
    second.sh(IS_CLEAN)?;
    let out = second.exec("shoal-agent leave --force")?;
    let expected = "is not in a cluster";
    assert!(!out.success() && out.text().contains(expected), "{}", out.text());
    // Once the managers have removed the node too, a backup of the disk does not restore the membership.
    cluster.wait_ready(1)?;
    for node in cluster.list("node ls --filter name=h2")? {
        cluster.ok(&format!(
            "node rm --force {}",
            node["ID"].as_str().expect("an id")
        ))?;
    }
    second.plug()?;
    second
        .sh("systemctl stop shoal-agent; rm -rf /var/lib/shoal/*; cp -a /root/data-copy/. /var/lib/shoal/")?;
    second.sh("systemctl start shoal-agent || true")?;
    let log = wait_rejected(second)?;
    assert!(
        log.contains("is no longer a cluster member") || log.contains("was removed"),
        "{log}"
    );
    Ok(())
}

/// Copies the data directory. Callers retry it, because the running agent may replace a file during the copy.
const COPY_DATA_DIR: &str = "rm -rf /root/data-copy && cp -a /var/lib/shoal /root/data-copy";

/// Succeeds if the host has none of the cluster's containers, networks, secrets, routing rules or nftables
/// objects.
const IS_CLEAN: &str = "[ -z \"$(docker ps -aq -f label=io.shoal.cluster)$(docker network ls -q -f \
                            label=io.shoal.cluster)$(find /run/shoal/secrets -type f)\" ] && ! { ip -4 rule; \
                            ip -6 rule; } | grep 'proto 171' && ! nft list ruleset | grep -i shoal";

/// Returns the command that joins a host's agent or manager to the cluster.
fn join_command(cluster: &Cluster, role: &str) -> Result<String> {
    let token = cluster.ok(&format!("cluster join-token {role} --quiet"))?;
    let daemon = if role == "worker" {
        "shoal-agent"
    } else {
        "shoal-manager"
    };
    let address = cluster.bed.host(1).address();
    Ok(format!("{daemon} join {address}:{PORT} --token {token}"))
}

#[test]
fn join_reports_why_a_manager_is_unreachable() -> Result<()> {
    let bed = Bed::new(2)?;
    let cluster = Cluster::form_with(bed, 1, 1)?;
    let (first, second) = (cluster.bed.host(1), cluster.bed.host(2));
    let token = cluster.ok("cluster join-token worker --quiet")?;
    for (address, expected) in [
        ("10.99.0.99".to_owned(), "cannot connect to 10.99.0.99:4600: "),
        (format!("{}:22", first.address()), ":22: Connection refused"),
        (
            "no.such.host".to_owned(),
            "cannot connect to no.such.host:4600: failed to lookup address",
        ),
        (second.address().to_owned(), ":4600: Connection refused"),
    ] {
        let out = second.exec(&format!("shoal-agent join {address} --token {token}"))?;
        assert_eq!(out.code, Some(1), "{}", out.text());
        assert!(out.stderr.contains(expected), "{expected}: {}", out.text());
    }
    // The manager logs a rejected connection with its source address and the cause.
    second.sh(&format!(
        "printf 'GET / HTTP/1.1\\r\\n\\r\\n' | busybox nc -w 2 {} {PORT} || true",
        first.address()
    ))?;
    let logged = format!(
        "journalctl -u shoal-manager | grep -q 'connection from {}:.* failed: .*the client is not using \
         TLS'",
        second.address()
    );
    first.wait_sh("the failed connection to be logged", TIMEOUT, &logged)?;
    second.sh("systemctl stop shoal-agent")?;
    let out = second.exec(&format!("shoal-agent join {} --token {token}", first.address()))?;
    assert!(
        !out.success() && out.text().contains("systemctl start shoal-agent"),
        "{}",
        out.text()
    );
    Ok(())
}

#[test]
fn cloned_host_joins_after_the_suggested_command() -> Result<()> {
    let options = Options {
        machine_id: Some("5b".repeat(16)),
        ..Options::default()
    };
    let bed = Bed::with(2, &options)?;
    let cluster = Cluster::form_with(bed, 1, 1)?;
    let second = cluster.bed.host(2);
    second.sh("hostname h1 && systemctl restart shoal-agent")?;
    second.wait_sh(
        "the agent to be in the waiting state",
        TIMEOUT,
        "shoal-agent status | grep -q waiting",
    )?;
    let error = second.expect_failure(&join_command(&cluster, "worker")?)?;
    assert!(error.contains("so it is a clone"), "{error}");
    // Run the command that the error quotes in backticks.
    second.sh(error.split('`').nth(1).expect("the error contains a command"))?;
    let out = second.exec(&join_command(&cluster, "worker")?)?;
    assert!(
        out.success() && out.stderr.contains("has the hostname h1 too"),
        "{}",
        out.text()
    );
    second.sh("systemctl restart shoal-agent")?;
    cluster.wait_ready(2)?;
    // The node stays ready across the restart, so its new session may not have started yet.
    cluster.bed.host(1).wait_sh(
        "the warning about the new session",
        TIMEOUT,
        "shoal cluster status 2>&1 | grep 'both have the hostname h1' | grep -qv machine-id",
    )?;
    let status = cluster.shoal("cluster status")?.stderr;
    assert!(
        status.contains("both have the hostname h1") && !status.contains("machine-id"),
        "{status}"
    );
    Ok(())
}

#[test]
fn rejects_a_copied_identity_and_logs_both_addresses() -> Result<()> {
    let options = Options {
        machine_id: Some("5b".repeat(16)),
        ..Options::default()
    };
    let bed = Bed::with(2, &options)?;
    let cluster = Cluster::form_with(bed, 1, 1)?;
    let (first, second) = (cluster.bed.host(1), cluster.bed.host(2));
    let copy = |file: &str| -> Result<()> {
        let text = first.sh(&format!("base64 -w 0 {file}"))?;
        second
            .sh(&format!(
                "mkdir -p $(dirname {file}) && echo {text} | base64 -d >{file} && chmod 600 {file}"
            ))
            .map(drop)
    };

    // Start the agent of h2 with the identity of h1. Both hosts have the same machine id.
    second.sh("systemctl stop shoal-agent shoal-manager")?;
    for file in first.sh("find /var/lib/shoal/identity -type f")?.lines() {
        copy(file)?;
    }
    second.sh("systemctl start shoal-agent")?;
    let log = "journalctl --merge -u shoal-agent -o cat";
    let has_both_addresses = format!("{log} | grep {} | grep -q {}", first.address(), second.address());
    second.wait_sh(
        "the error to contain both addresses",
        TIMEOUT,
        &has_both_addresses,
    )?;
    // The original node is unaffected.
    cluster.wait_ready(1)?;
    // With a different machine id, the agent rejects the copied identity before it contacts a manager.
    second.sh("systemctl stop shoal-agent && echo 0123456789abcdef0123456789abcdef >/etc/machine-id")?;
    second.sh("systemctl start shoal-agent || true")?;
    second.wait_sh(
        "the copied identity to be rejected",
        TIMEOUT,
        &format!("{log} | grep -q machine && ! systemctl is-active shoal-agent"),
    )?;
    Ok(())
}

#[test]
fn promotion_needs_a_waiting_manager_daemon() -> Result<()> {
    let cluster = Cluster::new(3, 1)?;
    // Retry, because on a busy host the agent's probe for a waiting manager can fail. The next probe is ten
    // seconds later.
    let promote = "shoal node promote h2 h3";
    let first = cluster.bed.host(1);
    first.wait_sh("a promotion", 3 * TIMEOUT, promote)?;
    shoal_bed::wait_for("three voting managers", TIMEOUT, || {
        let text = cluster
            .ok("cluster status --format json")
            .map_err(|e| e.to_string())?;
        let status: serde_json::Value = serde_json::from_str(&text).map_err(|e| e.to_string())?;
        let voters = status["Managers"]
            .as_array()
            .map_or(0, |all| all.iter().filter(|m| m["Voter"] == true).count());
        if voters == 3 { Ok(()) } else { Err(text) }
    })?;
    // The first agent must learn of the new managers, although its session began when there was only one.
    let h3_address = cluster.bed.host(3).address();
    let is_stored = format!("grep -qF {h3_address}: /var/lib/shoal/identity/cluster.json");
    first.wait_sh(
        "the first host to store the other managers' addresses",
        TIMEOUT,
        &is_stored,
    )?;
    // The demotion warns only of the service that needs the role.
    let create =
        "service create --mode global --update-monitor 0s --no-resolve-image --constraint node.hostname==h3";
    cluster.ok(&format!("{create} --name bystander shoal/idle:1"))?;
    cluster.ok(&format!(
        "{create} --name admin --constraint node.role==manager shoal/idle:1"
    ))?;
    let output = first.sh("shoal node demote h3 2>&1")?;
    assert!(
        output.contains("the change of role interrupts admin: ") && !output.contains("bystander"),
        "{output}"
    );
    cluster.bed.host(3).wait_sh(
        "the demoted manager to be in the waiting state",
        TIMEOUT,
        "shoal-manager status | grep -q waiting",
    )?;
    // The agent reports whether a manager is waiting when its session begins, and then periodically. Restart
    // it to force a report.
    let third = cluster.bed.host(3);
    third.sh("systemctl stop shoal-manager shoal-agent")?;
    third.sh("systemctl start shoal-agent")?;
    let has_session = "journalctl -u shoal-agent --invocation 0 | grep -q 'session started'";
    third.wait_sh("an agent session without a standby manager", TIMEOUT, has_session)?;
    let out = cluster.shoal("node promote h3")?;
    assert!(
        out.text().contains("no standby shoal-manager is running"),
        "{}",
        out.text()
    );
    assert!(!out.success(), "promoted a node that has no standby manager");
    Ok(())
}
