//! The routing mesh on real hosts. Every node must serve each published port, and tasks must see the client's
//! address.
//!
//! The cases are services on several networks in either order, internal networks, a standalone container on
//! the same network, ports bound to one host address, port ranges, `prefer=local`, and an update that changes
//! a service's networks.
//!
//! The image `shoal/traffic` serves port 9000. Its client, `traffic ask`, prints
//! `HOSTNAME version N from CLIENT …` for each response and `lost …` for each failure; `--fresh yes` opens a
//! connection per request.

use std::fmt::Write as _;
use std::time::Duration;

use shoal_bed::{Bed, Host, Result, image, wait_for};
use shoal_tests::cluster::Cluster;

use crate::exit_code::FAILURE;
use crate::network::responders;

const TIMEOUT: Duration = Duration::from_secs(60);
/// A host outside the cluster, used as an external client and server.
const EXTERNAL_HOST: usize = 4;
/// Requests from one client to one node. Each picks one of two tasks at random. The chance of missing a task
/// is 1 in 8 million with 24 requests. With 12 it would be 1 in 2,000, which is too high for this many
/// checks.
const REQUESTS: usize = 24;
/// Request timeout in milliseconds. It is generous because all hosts and clients share one machine.
const WAIT_MS: u32 = 6_000;
/// Each service's name, networks in command-line order, and published port.
const SERVICES: [(&str, [&str; 2], u16); 4] = [
    ("alpha-omega", ["alpha", "omega"], 9001),
    ("omega-alpha", ["omega", "alpha"], 9002),
    ("mixed", ["internal-a", "omega"], 9003),
    ("internal-only", ["internal-b", "internal-a"], 9004),
];

/// Sends requests from a host, each on a new connection, and returns the output.
fn send_requests(host: &Host, protocol: &str, target: &str) -> Result<String> {
    let traffic = image::traffic()?;
    host.sh(&format!(
        "{} ask --{protocol} {target} --count {REQUESTS} --fresh yes --wait {WAIT_MS}",
        traffic.display()
    ))
}

/// Returns whether a single TCP request from `host` gets a response.
fn responds(host: &Host, target: &str) -> Result<bool> {
    let traffic = image::traffic()?;
    let text = host.sh(&format!(
        "{} ask --tcp {target} --count 1 --wait 700 || true",
        traffic.display()
    ))?;
    Ok(text.contains(" version "))
}

fn wait_until(description: &str, condition: impl Fn() -> Result<bool>) -> Result<()> {
    wait_for(description, TIMEOUT, || match condition() {
        Ok(true) => Ok(()),
        Ok(false) => Err("the condition is false".to_owned()),
        Err(error) => Err(error.to_string()),
    })
}

/// Waits until requests from `host` reach `tasks` different tasks. A node may learn of a task shortly after
/// its service has converged.
fn wait_routes_to(host: &Host, target: &str, tasks: usize) -> Result<()> {
    let traffic = image::traffic()?;
    let command = format!(
        "{} ask --tcp {target} --count {REQUESTS} --fresh yes --wait 700 || true",
        traffic.display()
    );
    let description = format!("{tasks} tasks behind {target} from {}", host.name());
    wait_until(
        &description,
        || Ok(responders(&host.sh(&command)?).len() == tasks),
    )
}

/// Waits until every node routes `port` to all tasks.
fn wait_all_nodes_route(cluster: &Cluster, port: u16, tasks: usize) -> Result<()> {
    for entry in &cluster.bed.hosts()[..EXTERNAL_HOST - 1] {
        wait_routes_to(
            cluster.bed.host(EXTERNAL_HOST),
            &format!("{}:{port}", entry.address()),
            tasks,
        )?;
    }
    Ok(())
}

/// Returns the id of one of the service's containers on a host, or an empty string if there is none.
fn container(host: &Host, service: &str) -> Result<String> {
    host.sh(&format!(
        "docker ps --quiet --filter label=com.docker.swarm.service.name={service} | head -n 1"
    ))
}

/// Returns a host that runs a task of the service.
fn host_running<'a>(cluster: &'a Cluster, service: &str) -> Result<&'a Host> {
    for host in &cluster.bed.hosts()[..EXTERNAL_HOST - 1] {
        if !container(host, service)?.is_empty() {
            return Ok(host);
        }
    }
    panic!("no node runs {service}")
}

/// Creates three nodes, with h1 as the manager, and the [`SERVICES`] with their networks. The fourth host
/// does not join.
fn cluster() -> Result<Cluster> {
    let bed = Bed::new(EXTERNAL_HOST)?;
    image::load(bed.hosts())?;
    let cluster = Cluster::form_with(bed, 1, EXTERNAL_HOST - 1)?;
    for network in [
        "--attachable alpha",
        "omega",
        "--internal internal-a",
        "--internal internal-b",
    ] {
        cluster.ok(&format!("network create {network}"))?;
    }
    for (name, networks, port) in SERVICES {
        create_traffic_service(
            &cluster,
            name,
            &networks,
            &format!("-p {port}:9000 -p {port}:9000/udp"),
        )?;
    }
    Ok(cluster)
}

/// Creates a `shoal/traffic` service with two tasks on different nodes.
fn create_traffic_service(cluster: &Cluster, name: &str, networks: &[&str], flags: &str) -> Result<()> {
    let networks = networks.iter().fold(String::new(), |mut text, network| {
        write!(text, "--network {network} ").expect("writing to a String cannot fail");
        text
    });
    cluster.ok(&format!(
        "service create --name {name} --replicas 2 --replicas-max-per-node 1 {networks} --no-resolve-image {flags} \
         shoal/traffic:1"
    ))?;
    Ok(())
}

shoal_tests::scenarios!(
    three_nodes,
    cluster,
    [
        published_ports_reach_tasks_on_any_network,
        internal_networks_have_no_outbound_access,
        reports_a_changed_default_route,
        published_port_stays_up_while_an_update_changes_networks,
        port_with_a_host_ip_listens_only_on_that_address,
        port_ranges_are_published,
        udp_client_can_switch_nodes,
        prefer_local_routes_to_local_tasks_first,
    ]
);

fn published_ports_reach_tasks_on_any_network(cluster: &Cluster) -> Result<()> {
    // Throughout the test, a standalone container sends requests to a service on its network.
    let run = cluster.bed.host(2).docker_run_prefix("alpha")?;
    let mut standalone = cluster.bed.host(2).spawn(&format!(
        "exec {run} --name standalone --volume /tmp/stop:/stop shoal/traffic:1 \
         traffic ask --tcp alpha-omega:9000 --pause 20 --fresh yes --wait {WAIT_MS} --until /stop/now \
         >/tmp/responses"
    ))?;
    for (name, _, port) in SERVICES {
        wait_all_nodes_route(cluster, port, 2)?;
        assert_every_node_routes_to_all_tasks(cluster, name, port)?;
    }
    cluster
        .bed
        .host(2)
        .sh("mkdir -p /tmp/stop; touch /tmp/stop/now")?;
    standalone.wait().expect("the container exits");
    let output = cluster.bed.host(2).sh("cat /tmp/responses")?;
    assert!(
        responders(&output).len() == 2 && !output.contains("lost"),
        "{output}"
    );
    Ok(())
}

/// Sends requests from outside through every node, and from every node to its own address and to 127.0.0.1.
fn assert_every_node_routes_to_all_tasks(cluster: &Cluster, name: &str, port: u16) -> Result<()> {
    let client = cluster.bed.host(EXTERNAL_HOST);
    for entry in &cluster.bed.hosts()[..EXTERNAL_HOST - 1] {
        for protocol in ["tcp", "udp"] {
            let target = format!("{}:{port}", entry.address());
            let text = send_requests(client, protocol, &target)?;
            let from = format!(" from {} ", client.address());
            let matching = text.lines().filter(|line| line.contains(&from)).count();
            assert_eq!(
                matching, REQUESTS,
                "{name} {protocol} {target}: source is not always {from}: {text}"
            );
            assert_eq!(responders(&text).len(), 2, "{name} {protocol} {target}: {text}");
            for target in [target, format!("127.0.0.1:{port}")] {
                let text = send_requests(entry, protocol, &target)?;
                let lost = text.lines().filter(|line| line.starts_with("lost")).count();
                let got = (responders(&text).len(), lost);
                assert_eq!(
                    got,
                    (2, 0),
                    "{name} {protocol} {} -> {target}: {text}",
                    entry.name()
                );
            }
        }
    }
    Ok(())
}

/// The interface that delivers published ports to a task on internal networks must not give it outbound
/// access.
fn internal_networks_have_no_outbound_access(cluster: &Cluster) -> Result<()> {
    let external = cluster.bed.host(EXTERNAL_HOST);
    let traffic = image::traffic()?;
    let mut server = external.spawn(&format!("exec {} serve --tcp 9999", traffic.display()))?;
    let target = format!("{}:9999", external.address());
    wait_until("the external server to respond", || responds(external, &target))?;
    for (service, reaches) in [("alpha-omega", true), ("mixed", true), ("internal-only", false)] {
        let host = host_running(cluster, service)?;
        let inside = format!(
            "docker exec {} traffic ask --tcp {target} --count 1 --wait {WAIT_MS} || true",
            container(host, service)?
        );
        let text = host.sh(&inside)?;
        assert_eq!(
            text.contains(" version "),
            reaches,
            "request from {service} to {target}: {text}"
        );
    }
    server.kill().expect("the server is running");
    server.wait().expect("the server exits");
    Ok(())
}

/// Points a task's default route at its other network. `service ps` reports the problem until the route is
/// restored.
fn reports_a_changed_default_route(cluster: &Cluster) -> Result<()> {
    let host = host_running(cluster, "alpha-omega")?;
    let id = container(host, "alpha-omega")?;
    let wait_reported = |message: &'static str| {
        wait_until(&format!("`{message}` to be reported"), || {
            Ok(cluster.ok("service ps --no-trunc alpha-omega")?.contains(message))
        })
    };
    let pid = host.sh(&format!("docker inspect --format '{{{{.State.Pid}}}}' {id}"))?;
    let inside = format!("nsenter --target {pid} --net");
    let before = host.sh(&format!("{inside} ip route show default"))?;
    let gateway = host.sh("docker network inspect --format '{{(index .IPAM.Config 0).Gateway}}' omega")?;
    host.sh(&format!("{inside} ip route replace default via {gateway}"))?;
    wait_reported("published ports cannot reach the task: its default route goes through ")?;
    host.sh(&format!("{inside} ip route replace {before}"))?;
    wait_until("the problem to be cleared", || {
        Ok(!cluster
            .ok("service ps --no-trunc alpha-omega")?
            .contains("published ports cannot"))
    })
}

/// The old tasks keep serving until the new ones do, although they share no network.
fn published_port_stays_up_while_an_update_changes_networks(cluster: &Cluster) -> Result<()> {
    create_traffic_service(
        cluster,
        "moves",
        &["alpha"],
        "-p 9005:9000 --update-order start-first --replicas-max-per-node 2",
    )?;
    wait_all_nodes_route(cluster, 9005, 2)?;
    let client = cluster.bed.host(EXTERNAL_HOST);
    let (traffic, entry) = (image::traffic()?, cluster.bed.host(1).address());
    let mut client_process = client.spawn(&format!(
        "exec {} ask --tcp {entry}:9005 --pause 10 --fresh yes --wait {WAIT_MS} --until /tmp/moved \
         >/tmp/moving",
        traffic.display()
    ))?;
    // Wait for responses from the old tasks before the update, and from the new tasks before stopping the
    // client.
    let wait_responders = |tasks: usize| {
        wait_until(&format!("responses from {tasks} tasks"), || {
            Ok(responders(&client.sh("cat /tmp/moving")?).len() == tasks)
        })
    };
    wait_responders(2)?;
    cluster.ok("service update --network-rm alpha --network-add omega --no-resolve-image moves")?;
    wait_responders(4)?;
    client.sh("touch /tmp/moved")?;
    client_process.wait().expect("the client exits");
    let output = client.sh("cat /tmp/moving")?;
    assert_eq!(
        responders(&output).len(),
        4,
        "expected responses from two old and two new tasks: {output}"
    );
    let lost: Vec<_> = output.lines().filter(|line| line.starts_with("lost")).collect();
    assert!(lost.is_empty(), "{lost:?}");
    Ok(())
}

fn port_with_a_host_ip_listens_only_on_that_address(cluster: &Cluster) -> Result<()> {
    let bound_host = cluster.bed.host(2);
    let file = format!(
        "services:\n  web:\n    image: shoal/traffic:1\n    networks: [default]\n    \
         ports: [\"127.0.0.1:9010:9000\", \"{}:9011:9000\"]\n    deploy: {{replicas: 2}}\n",
        bound_host.address()
    );
    cluster.bed.host(1).put("/tmp/bound.yaml", file)?;
    cluster.ok("stack deploy --resolve-image never -c /tmp/bound.yaml bound")?;
    let external = cluster.bed.host(EXTERNAL_HOST);
    let target = format!("{}:9011", bound_host.address());
    for host in [external, cluster.bed.host(1), bound_host] {
        wait_routes_to(host, &target, 2)?;
    }
    for host in &cluster.bed.hosts()[..EXTERNAL_HOST - 1] {
        wait_routes_to(host, "127.0.0.1:9010", 2)?;
        let address = host.address();
        assert!(
            !responds(host, &format!("{address}:9010"))?,
            "a port bound to 127.0.0.1 is reachable on {address}"
        );
        assert!(
            !responds(external, &format!("{address}:9010"))?,
            "a port bound to 127.0.0.1 is reachable on {address}"
        );
        assert!(
            !responds(host, "127.0.0.1:9011")?,
            "the port bound to {target} is reachable on 127.0.0.1 of {}",
            host.name()
        );
        let is_other_host = host.number() != bound_host.number();
        assert!(
            !is_other_host || !responds(external, &format!("{address}:9011"))?,
            "the port bound to {target} is reachable on {address}"
        );
    }
    // A port bound to an address starts working as soon as a node gets that address.
    let service = "service create --name later --no-resolve-image --publish";
    cluster.ok(&format!(
        "{service} published=9012,target=9000,host_ip=10.99.0.77 shoal/traffic:1"
    ))?;
    let third = cluster.bed.host(3);
    third.sh("ip addr add 10.99.0.77/24 dev $(ip -o -4 addr show | awk '/10.99.0.13/ {print $2; exit}')")?;
    wait_until("the new address to respond", || {
        responds(external, "10.99.0.77:9012")
    })?;
    assert!(!responds(external, &format!("{}:9012", third.address()))?);
    Ok(())
}

/// Like UDP behind a load balancer, datagrams from one source port reach the same task through different
/// nodes. Each response must return through the node that the request entered by.
fn udp_client_can_switch_nodes(cluster: &Cluster) -> Result<()> {
    let (external, traffic) = (cluster.bed.host(EXTERNAL_HOST), image::traffic()?);
    cluster.ok(
        "service create --name far --constraint node.hostname==h3 --network alpha --no-resolve-image -p 9400:9000 -p \
         9400:9000/udp shoal/traffic:1",
    )?;
    let entries = [1, 2, 1, 2].map(|number| cluster.bed.host(number).address());
    for entry in entries {
        wait_routes_to(external, &format!("{entry}:9400"), 1)?;
    }
    for entry in entries {
        let text = external.sh(&format!(
            "{} ask --udp {entry}:9400 --from 7777 --count 3 --wait {WAIT_MS}",
            traffic.display()
        ))?;
        let client = format!(" from {} ", external.address());
        assert!(text.lines().all(|line| line.contains(&client)), "{entry}: {text}");
    }
    Ok(())
}

/// Port ranges work in ingress and host mode, and an overlapping range is rejected with the conflicting port.
fn port_ranges_are_published(cluster: &Cluster) -> Result<()> {
    let listen = "shoal/traffic:1 traffic serve --tcp 9000 --tcp 9001 --udp 9000 --udp 9001";
    cluster.ok(&format!(
        "service create --name range --mode global --network alpha --no-resolve-image -p 9100-9101:9000-9001 \
         -p 9100-9101:9000-9001/udp --publish mode=host,published=9200-9201,target=9000-9001 {listen}"
    ))?;
    let external = cluster.bed.host(EXTERNAL_HOST);
    wait_all_nodes_route(cluster, 9101, 3)?;
    for entry in &cluster.bed.hosts()[..EXTERNAL_HOST - 1] {
        for (protocol, port) in [("tcp", 9100), ("udp", 9100), ("tcp", 9101), ("udp", 9101)] {
            let text = send_requests(external, protocol, &format!("{}:{port}", entry.address()))?;
            assert!(
                responders(&text).len() > 1,
                "{protocol} {port} {}: {text}",
                entry.name()
            );
        }
        for port in [9200, 9201] {
            let text = send_requests(external, "tcp", &format!("{}:{port}", entry.address()))?;
            assert_eq!(responders(&text).len(), 1, "{port} {}: {text}", entry.name());
        }
    }
    let second = "service create --name second --no-resolve-image -p 9099-9100:80-81 shoal/idle:1";
    let refused = cluster.shoal(second)?;
    let message = "port 9100/tcp is already published by service range";
    assert!(
        refused.code == Some(FAILURE) && refused.text().contains(message),
        "{}",
        refused.text()
    );
    Ok(())
}

/// With `prefer=local`, a node with a ready task routes only to that task. A node that has none, or only a
/// stopping one, routes to all tasks. No request fails during the switch.
fn prefer_local_routes_to_local_tasks_first(cluster: &Cluster) -> Result<()> {
    let near = "--publish published=9300,target=9000,prefer=local";
    create_traffic_service(cluster, "near", &["alpha"], near)?;
    let external = cluster.bed.host(EXTERNAL_HOST);
    let nodes = &cluster.bed.hosts()[..EXTERNAL_HOST - 1];
    let count_responders = |entry: &Host| {
        let text = send_requests(external, "tcp", &format!("{}:9300", entry.address()))?;
        Ok::<_, shoal_bed::BedError>(responders(&text).len())
    };
    for entry in nodes {
        let wanted = if container(entry, "near")?.is_empty() {
            2
        } else {
            1
        };
        // A node learns of a ready task slightly later than the managers.
        wait_until(&format!("{wanted} tasks behind {}", entry.name()), || {
            Ok(count_responders(entry)? == wanted)
        })?;
    }
    let entry = host_running(cluster, "near")?;
    let mut client_process = external.spawn(&format!(
        "exec {} ask --tcp {}:9300 --pause 10 --fresh yes --wait {WAIT_MS} --until /tmp/drained \
         >/tmp/draining",
        image::traffic()?.display(),
        entry.address()
    ))?;
    cluster.ok(&format!("node update --availability drain {}", entry.name()))?;
    wait_until("the task to stop", || Ok(container(entry, "near")?.is_empty()))?;
    wait_until("the drained node to route to both tasks", || {
        Ok(count_responders(entry)? == 2)
    })?;
    external.sh("touch /tmp/drained")?;
    client_process.wait().expect("the client exits");
    let output = external.sh("cat /tmp/draining")?;
    let lost: Vec<_> = output.lines().filter(|line| line.starts_with("lost")).collect();
    assert!(lost.is_empty() && !output.is_empty(), "{lost:?}");
    Ok(())
}
