//! Overlay networking on three hosts: connectivity by name, virtual IP and published port, client address
//! preservation, isolation between networks, and automatic repair after manual changes.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_tests::bed::{Bed, BedError, Host, Result, image, wait_for};
use shoal_tests::cluster::Cluster;

const SOON: Duration = Duration::from_secs(60);
const HOSTS: [usize; 3] = [1, 2, 3];
/// A host outside the cluster, used as the external client.
const OUTSIDE: usize = 4;
/// Request timeout in milliseconds. It is generous because all hosts and clients share one machine.
const WAIT_MS: u32 = 6_000;

/// Runs a command in the service's container on `host`.
fn inside(cluster: &Cluster, host: usize, service: &str, command: &str) -> Result<String> {
    let filter = format!("label=com.docker.swarm.service.name={service}");
    let quoted = command.replace('\'', r"'\''");
    let run = format!("docker exec $(docker ps --quiet --filter {filter} | head -n 1) sh -c '{quoted}' 2>&1");
    cluster.bed.host(host).sh(&run)
}

/// Repeats a command in the container until its output satisfies `fits`, and returns that output.
fn wait_inside(
    cluster: &Cluster,
    (host, service): (usize, &str),
    command: &str,
    fits: impl Fn(&str) -> bool,
) -> Result<String> {
    let what = format!("`{command}` in {service} on host {host}");
    wait_for(&what, SOON, || {
        let text = inside(cluster, host, service, command).map_err(|e| e.to_string())?;
        if fits(&text) { Ok(text) } else { Err(text) }
    })
}

/// Returns the names of the containers that sent these `shoal/traffic` responses.
fn names(answers: &str) -> BTreeSet<&str> {
    let lines = answers.lines().filter(|line| line.contains(" version "));
    lines.filter_map(|line| line.split(' ').next()).collect()
}

/// Parses the IPv4 addresses from the output of busybox's `nslookup`.
fn addresses(text: &str) -> BTreeSet<String> {
    let answer = text.split_once("Name:").map_or("", |(_, answer)| answer);
    let words = answer.split_whitespace();
    words
        .filter(|word| word.parse::<std::net::Ipv4Addr>().is_ok())
        .map(str::to_owned)
        .collect()
}

fn cluster() -> Result<Cluster> {
    let bed = Bed::new(4)?;
    image::load(bed.hosts())?;
    let cluster = Cluster::form_with(bed, 1, 3)?;
    cluster.ok("network create --attachable front")?;
    cluster.ok("network create --subnet 172.30.0.0/20 --gateway 172.30.0.2 --label colour=red back")?;
    cluster
        .ok("service create --name ask --mode global --network front --no-resolve-image shoal/traffic:1")?;
    cluster.ok("service create --name apart --mode global --network back --no-resolve-image shoal/idle:1")?;
    cluster.ok(
        "service create --name web --replicas 3 --replicas-max-per-node 1 --network front --no-resolve-image \
         -p 9000:9000 -p 9000:9000/udp shoal/traffic:1",
    )?;
    Ok(cluster)
}

shoal_tests::scenarios!(
    three_nodes,
    cluster,
    [
        names_resolve,
        every_task_is_reached,
        networks_are_apart,
        what_was_asked_of_a_network_reaches_each_engine,
        the_mesh_answers_everywhere,
        a_container_started_by_hand_belongs,
        what_is_broken_comes_back,
        clients_of_removed_tasks_see_the_end,
    ]
);

fn names_resolve(cluster: &Cluster) -> Result<()> {
    for host in HOSTS {
        let ask = |name: &str, count: usize| {
            let command = format!("nslookup -type=a {name}");
            let text = wait_inside(cluster, (host, "ask"), &command, |text| {
                addresses(text).len() == count
            })?;
            Ok::<_, BedError>(addresses(&text))
        };
        let virtual_ip = ask("web", 1)?;
        let tasks = ask("tasks.web", 3)?;
        assert!(tasks.is_disjoint(&virtual_ip), "{tasks:?} {virtual_ip:?}");
        for slot in ["web.1", "web.2", "web.3"] {
            assert!(ask(slot, 1)?.is_subset(&tasks), "{slot}");
        }
    }
    Ok(())
}

fn every_task_is_reached(cluster: &Cluster) -> Result<()> {
    for (host, way) in HOSTS.into_iter().flat_map(|host| [(host, "tcp"), (host, "udp")]) {
        // Send from another service, and from a task to its own service.
        for from in ["ask", "web"] {
            // A node may learn of a task shortly after its service has converged.
            let all = "traffic ask --tcp web:9000 --count 30 --fresh yes --wait 700 || true";
            wait_inside(cluster, (host, from), all, |text| names(text).len() == 3)?;
            let command = format!("traffic ask --{way} web:9000 --count 60 --fresh yes --wait {WAIT_MS}");
            let text = inside(cluster, host, from, &command)?;
            assert!(!text.contains("lost"), "{from} on host {host}: {text}");
            assert_eq!(names(&text).len(), 3, "{from} on host {host}: {text}");
        }
    }
    Ok(())
}

fn networks_are_apart(cluster: &Cluster) -> Result<()> {
    let tasks = addresses(&inside(cluster, 1, "ask", "nslookup -type=a tasks.web")?);
    let virtual_ip = addresses(&inside(cluster, 1, "ask", "nslookup -type=a web")?);
    for address in tasks.iter().chain(&virtual_ip) {
        let text = inside(
            cluster,
            1,
            "apart",
            &format!("nc -w 2 {address} 9000 </dev/null 2>/dev/null && echo open || echo shut"),
        )?;
        assert!(
            text.ends_with("shut"),
            "{address} is reached from another network: {text}"
        );
    }
    let text = inside(cluster, 1, "apart", "nslookup -type=a web || echo unknown")?;
    assert!(text.contains("unknown"), "{text}");
    Ok(())
}

/// Each Engine gets the network's labels and subnet, with a gateway and an IP range specific to its node. No
/// task gets the address reserved with `--gateway`.
fn what_was_asked_of_a_network_reaches_each_engine(cluster: &Cluster) -> Result<()> {
    let show = "docker network inspect back --format '{{.Labels.colour}} {{range .IPAM.Config}}{{.Subnet}} {{.Gateway}} \
                {{.IPRange}}{{end}}{{range .Containers}} {{.IPv4Address}}{{end}}'";
    let mut gateways = BTreeSet::new();
    for host in HOSTS {
        let text = cluster.bed.host(host).sh(show)?;
        let words: Vec<&str> = text.split_whitespace().collect();
        let [colour, subnet, gateway, range, tasks @ ..] = &words[..] else {
            panic!("host {host}: {text}");
        };
        assert_eq!((*colour, *subnet), ("red", "172.30.0.0/20"), "host {host}");
        assert!(range.starts_with(&format!("{gateway}/")), "{text}");
        assert!(
            !tasks.is_empty() && !tasks.iter().any(|task| task.starts_with("172.30.0.2/")),
            "{text}"
        );
        gateways.insert((*gateway).to_owned());
    }
    assert_eq!(gateways.len(), HOSTS.len(), "{gateways:?}");
    Ok(())
}

/// Waits until requests from `host` reach all tasks of `web`. A node may learn of a task shortly after its
/// service has converged.
fn leads_to_all(host: &Host, at: &str) -> Result<()> {
    let traffic = image::traffic()?;
    let ask = format!(
        "{} ask --tcp {at} --count 30 --fresh yes --wait 700 || true",
        traffic.display()
    );
    let what = format!("3 tasks behind {at} from {}", host.name());
    wait_for(&what, SOON, || {
        let text = host.sh(&ask).map_err(|e| e.to_string())?;
        if names(&text).len() == 3 {
            Ok(())
        } else {
            Err(text)
        }
    })
}

/// Every node serves the published port on its address and on 127.0.0.1, all tasks respond, and they see an
/// external client's address.
fn the_mesh_answers_everywhere(cluster: &Cluster) -> Result<()> {
    let traffic = image::traffic()?;
    let traffic = traffic.display();
    for (client, entry) in [(1, 1), (1, 2), (2, 3), (OUTSIDE, 1), (OUTSIDE, 2), (OUTSIDE, 3)] {
        let outside = client == OUTSIDE;
        let (client, entry) = (cluster.bed.host(client), cluster.bed.host(entry));
        let at = format!("{}:9000", entry.address());
        leads_to_all(client, &at)?;
        for way in ["tcp", "udp"] {
            let text = client.sh(&format!(
                "{traffic} ask --{way} {at} --count 60 --fresh yes --wait {WAIT_MS}"
            ))?;
            assert_eq!(names(&text).len(), 3, "{way} {} -> {at}: {text}", client.name());
            let from = format!(" from {} ", client.address());
            let known = text.lines().filter(|line| line.contains(&from)).count();
            assert!(
                !outside || known == 60,
                "{way} {} -> {at}: not all from {from}: {text}",
                client.name()
            );
        }
    }
    for host in HOSTS {
        let text = cluster.bed.host(host).sh(&format!(
            "{traffic} ask --tcp 127.0.0.1:9000 --count 30 --fresh yes --wait {WAIT_MS}"
        ))?;
        assert_eq!(names(&text).len(), 3, "127.0.0.1 on host {host}: {text}");
    }
    Ok(())
}

fn a_container_started_by_hand_belongs(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(2);
    let run = host.run_by_hand("front")? + " shoal/traffic:1";
    let text = host.sh(&format!(
        "{run} traffic ask --tcp web:9000 --count 60 --fresh yes --wait {WAIT_MS}"
    ))?;
    assert_eq!(names(&text).len(), 3, "{text}");
    Ok(())
}

/// Commands that break a host's networking.
const BREAKS: [&str; 6] = [
    "nft flush ruleset",
    "nft delete table ip shoal",
    "ip link delete shlvx",
    "ip route flush proto 171",
    "ip rule flush && ip rule add from all lookup main pref 32766 && ip rule add from all lookup default pref 32767",
    "systemctl restart docker",
];

fn what_is_broken_comes_back(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    for how in BREAKS {
        host.sh(how)?;
        // Detecting the damage can take 15 s, and on a busy machine a check can fail on a late response.
        wait_for(&format!("traffic after `{how}`"), 2 * SOON, || {
            all_answer(cluster, host)
        })?;
    }
    Ok(())
}

fn all_answer(cluster: &Cluster, host: &Host) -> std::result::Result<(), String> {
    let command = "traffic ask --tcp web:9000 --count 30 --fresh yes --wait 500";
    let text = inside(cluster, host.number(), "ask", command).map_err(|e| e.to_string())?;
    let traffic = image::traffic().map_err(|e| e.to_string())?;
    let ask = format!(
        "{} ask --tcp {}:9000 --count 30 --fresh yes --wait 500",
        traffic.display(),
        host.address()
    );
    let outside = cluster.bed.host(2).sh(&ask).map_err(|e| e.to_string())?;
    if names(&text).len() == 3 && names(&outside).len() == 3 {
        return Ok(());
    }
    Err(format!("{text}\n{outside}"))
}

/// A client with an open connection to a removed task sees the connection fail instead of hanging. Covers the
/// virtual IP and the published port.
fn clients_of_removed_tasks_see_the_end(cluster: &Cluster) -> Result<()> {
    // The client's timeout is longer than the test's, so a reported loss cannot be a timeout.
    let hold = "--pause 50 --wait 600000 --count 4000 >/tmp/held";
    let filter = "label=com.docker.swarm.service.name=ask";
    let inside = format!(
        "exec docker exec $(docker ps --quiet --filter {filter} | head -n 1) traffic ask --tcp web:9000 {hold}"
    );
    let (traffic, entry) = (image::traffic()?, cluster.bed.host(1).address());
    let outside = format!("exec {} ask --tcp {entry}:9000 {hold}", traffic.display());
    let clients = [
        (cluster.bed.host(1), inside),
        (cluster.bed.host(OUTSIDE), outside),
    ];
    let mut held = Vec::new();
    for (host, run) in &clients {
        held.push(host.spawn(run)?);
        host.wait_sh("an answer", SOON, "grep -m 1 ' version ' /tmp/held")?;
    }
    cluster.ok("service scale web=0")?;
    for (host, _) in &clients {
        host.wait_sh(
            "the end of a connection to be seen",
            SOON,
            "grep -m 1 ^lost /tmp/held",
        )?;
    }
    for client in &mut held {
        client.kill().expect("it asks on, or has ended");
        client.wait().expect("it ends");
    }
    Ok(())
}
