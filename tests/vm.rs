//! A cluster of one bed host (h1) and a VM with Debian's stock kernel: cgroup v2, the systemd cgroup driver, AppArmor, kernel
//! WireGuard, and real firewalld and ufw. Software emulation makes these tests slow, so only `deploy/test --full` runs them.

use std::time::Duration;

use shoal_bed::vm::{ADDRESS, Vm};
use shoal_bed::{Output, Result, image, package, wait_for};
use shoal_tests::cluster::{Cluster, PORT, wait_for_responses};

const TIMEOUT: Duration = Duration::from_secs(300);
const ON_VM: &str = "--detach --constraint node.hostname==vm --no-resolve-image";
const MIB: u64 = 1024 * 1024;

struct Fixture {
    vm: Vm,
    cluster: Cluster,
}

shoal_tests::scenarios!(
    stock_kernel: Fixture,
    cluster_with_vm,
    [
        limits_apply_under_cgroup_v2_and_top_reports_them,
        reports_a_cgroup_parent_that_is_not_a_slice,
        kernel_and_userspace_wireguard_interoperate,
        plain_network_passes_through_kernel_wireguard,
        routing_mesh_hands_its_port_over_and_takes_it_back,
        cluster_traffic_passes_ufw,
        cluster_traffic_passes_firewalld,
    ]
);

fn cluster_with_vm() -> Result<Fixture> {
    let cluster = Cluster::new(1, 1)?;
    let vm = Vm::boot(&cluster.bed)?;
    assert_eq!(
        vm.sh("docker info --format '{{.CgroupVersion}} {{.CgroupDriver}}'")?,
        "2 systemd"
    );
    cluster.ok("cluster update --dispatcher-heartbeat 15s")?;
    let install =
        "mkdir package && tar -C package --strip-components=1 -xz && package/install.sh --agent-only";
    vm.sh_with_input(install, &package::tarball()?)?;
    let images = cluster.bed.dir().join("images.tar");
    let save = format!(
        "docker save --output {} shoal/idle:1 shoal/traffic:1",
        images.display()
    );
    cluster.bed.host(1).sh(&save)?;
    vm.sh_with_input("docker load", &images)?;
    let token = cluster.ok("cluster join-token worker --quiet")?;
    vm.sh(&format!(
        "shoal-agent join {}:{PORT} --token {token}",
        cluster.bed.host(1).address()
    ))?;
    cluster.wait_ready(2)?;
    cluster.ok("network create --opt encrypted private")?;
    cluster.ok("service create --detach --name web --mode global --network private -p 9000:9000 --no-resolve-image shoal/traffic:1")?;
    let fixture = Fixture { vm, cluster };
    wait_for_traffic(&fixture)?;
    Ok(fixture)
}

/// Returns a shell expression that evaluates to the id of a service's container on the local host.
fn container(service: &str) -> String {
    format!("$(docker ps --quiet --filter label=com.docker.swarm.service.name={service})")
}

fn wait_for_traffic(fixture: &Fixture) -> Result<()> {
    wait_for_service(fixture, "web", 9000, 0)
}

/// Waits until both tasks of a service respond to every request of `size` bytes: from each task, and from outside
/// through each node's published `port`.
fn wait_for_service(Fixture { vm, cluster }: &Fixture, service: &str, port: u16, size: usize) -> Result<()> {
    let request_args = |address: &str, port: u16| {
        format!("ask --tcp {address}:{port} --count 24 --fresh yes --wait 5000 --size {size}")
    };
    let inside = format!(
        "docker exec {} traffic {}",
        container(service),
        request_args(service, 9000)
    );
    let outside = |node: &str| {
        let command = format!("{} {}", image::traffic()?.display(), request_args(node, port));
        cluster.bed.at_switch(&command).and_then(Output::ok)
    };
    let host = cluster.bed.host(1);
    let paths: [(&str, &dyn Fn() -> Result<String>); 4] = [
        ("the overlay from h1", &|| host.sh(&inside)),
        ("the overlay from the VM", &|| vm.sh(&inside)),
        ("the published port on h1", &|| outside(host.address())),
        ("the published port on the VM", &|| outside(ADDRESS)),
    ];
    for (path, request) in paths {
        wait_for_responses(path, 2, TIMEOUT, request)?;
    }
    Ok(())
}

/// Waits until the output of `shoal ARGUMENTS` contains `text`.
fn wait_for_output(cluster: &Cluster, arguments: &str, text: &str) -> Result<()> {
    wait_for(&format!("`shoal {arguments}` to print {text:?}"), TIMEOUT, || {
        let output = cluster
            .shoal(arguments)
            .map_err(|error| error.to_string())?
            .text();
        if output.contains(text) {
            Ok(())
        } else {
            Err(output)
        }
    })
}

fn limits_apply_under_cgroup_v2_and_top_reports_them(Fixture { vm, cluster }: &Fixture) -> Result<()> {
    let limits = "--limit-memory 64M --limit-cpu 0.5 --limit-pids 50";
    cluster.ok(&format!(
        "service create --name limited {limits} {ON_VM} shoal/idle:1"
    ))?;
    wait_for_output(cluster, "service ls --filter name=limited", "1/1")?;
    let read = format!(
        "docker exec -w /sys/fs/cgroup {} cat memory.max cpu.max pids.max",
        container("limited")
    );
    assert_eq!(vm.sh(&read)?, format!("{}\n50000 100000\n50", 64 * MIB));

    let top = cluster.list("top --no-stream limited")?;
    assert_eq!(top[0]["MemoryLimitBytes"], 64 * MIB, "{top:?}");
    assert_eq!(top[0]["Processes"], 2, "{top:?}");
    assert!(
        top[0]["MemoryBytes"]
            .as_u64()
            .is_some_and(|used| (1..64 * MIB).contains(&used)),
        "{top:?}"
    );

    let hog = "shoal/idle:1 dd if=/dev/zero of=/dev/null bs=200M count=1";
    cluster.ok(&format!(
        "service create --name hog --restart-condition none {limits} {ON_VM} {hog}"
    ))?;
    wait_for_output(cluster, "service ps --no-trunc hog", "out of memory")?;
    cluster.ok("service rm limited hog").map(drop)
}

fn reports_a_cgroup_parent_that_is_not_a_slice(Fixture { cluster, .. }: &Fixture) -> Result<()> {
    let stack = "services:\n  a:\n    image: shoal/idle:1\n    cgroup_parent: /mine\n    \
                 deploy: {placement: {constraints: [node.hostname == vm]}}\n";
    cluster.bed.host(1).put("/root/parent.yaml", stack)?;
    cluster.ok("stack deploy --detach --resolve-image never -c parent.yaml parent")?;
    wait_for_output(
        cluster,
        "service ps --no-trunc parent_a",
        "\"/mine\" is not a systemd slice",
    )?;
    cluster.ok("stack rm parent").map(drop)
}

fn kernel_and_userspace_wireguard_interoperate(fixture: &Fixture) -> Result<()> {
    let Fixture { vm, cluster } = fixture;
    vm.sh("ip -details link show shlwg | grep -w wireguard")?;
    // h1 uses userspace WireGuard if this machine's kernel lacks the module.
    cluster
        .bed
        .host(1)
        .sh("pgrep -f '[s]hoal-agent tunnel' || ip -details link show shlwg | grep -w wireguard")?;
    vm.sh("ip link delete shlwg")?;
    wait_for_traffic(fixture)?;
    wait_for_output(cluster, "network doctor", "vm repaired")
}

/// The shared VXLAN device sends through WireGuard, as it does by default between public hosts.
fn plain_network_passes_through_kernel_wireguard(fixture: &Fixture) -> Result<()> {
    // With this set, a node drops the tunnel's packets outside WireGuard.
    const IS_ENCRYPTING: &str = "nft list set ip shoal sealed_hosts";
    let Fixture { vm, cluster } = fixture;
    let host = cluster.bed.host(1);
    let wait_on_both = |command: &str| {
        host.wait_sh("the switch", TIMEOUT, command)?;
        wait_for("the switch on the VM", TIMEOUT, || {
            vm.sh(command).map_err(|error| error.to_string())
        })
    };
    cluster.ok("network create front")?;
    cluster.ok("service create --detach --name plain --mode global --network front -p 9001:9000 --no-resolve-image shoal/traffic:1")?;
    wait_for_service(fixture, "plain", 9001, 0)?;

    // The emulated VM may need longer for its proof than the command waits.
    host.wait_sh("the encryption", TIMEOUT, "shoal cluster update --encryption all")?;
    wait_on_both(IS_ENCRYPTING)?;
    vm.sh("ip -details link show shlwg | grep -w wireguard")?;
    wait_for_service(fixture, "plain", 9001, 20_000)?;
    wait_for_traffic(fixture)?;

    cluster.ok("cluster update --encryption auto")?;
    wait_on_both(&format!("! {IS_ENCRYPTING}"))?;
    cluster.ok("service rm plain").map(drop)
}

/// Waits until the VM's firewall closes the published port of `web`.
fn wait_for_closed_port(cluster: &Cluster) -> Result<()> {
    let request = format!(
        "! {} ask --tcp {ADDRESS}:9000 --wait 5000",
        image::traffic()?.display()
    );
    wait_for("the VM's port to close", TIMEOUT, || {
        let closed = cluster.bed.at_switch(&request).and_then(Output::ok);
        closed.map(drop).map_err(|error| error.to_string())
    })
}

fn cluster_traffic_passes_ufw(fixture: &Fixture) -> Result<()> {
    let Fixture { vm, cluster } = fixture;
    vm.sh("ufw allow 22/tcp && ufw --force enable && ufw status | grep -w active")?;
    wait_for_closed_port(cluster)?;
    vm.sh("ufw allow 9000/tcp")?;
    wait_for_traffic(fixture)?;
    vm.sh("ufw disable").map(drop)
}

fn cluster_traffic_passes_firewalld(fixture: &Fixture) -> Result<()> {
    let Fixture { vm, cluster } = fixture;
    vm.sh("systemctl start firewalld && nft list table inet firewalld | grep 'flags owner'")?;
    wait_for_closed_port(cluster)?;
    // The agent reloads firewalld, which would discard a runtime setting.
    vm.sh("firewall-cmd --permanent --add-port=9000/tcp && firewall-cmd --reload")?;
    wait_for_traffic(fixture)?;
    vm.sh("firewall-cmd --get-active-zones | grep -x shoal").map(drop)
}

/// Swarm's routing mesh needs IPVS, which only this kernel is sure to have.
fn routing_mesh_hands_its_port_over_and_takes_it_back(fixture: &Fixture) -> Result<()> {
    let Fixture { vm, cluster } = fixture;
    let manager = cluster.bed.host(1).address();
    let token = cluster.ok("operator add mover --role admin --quiet")?;
    vm.sh(&format!(
        "shoal context create bed --manager {manager} --token {token}"
    ))?;
    vm.sh("echo '{}' >/etc/docker/daemon.json && systemctl restart docker")?;
    // The Engine allows itself a few seconds for this, which the emulated CPU may exceed.
    let init = format!(
        "docker swarm leave --force; docker swarm init --advertise-addr {ADDRESS} --dispatcher-heartbeat 30s"
    );
    wait_for("a Swarm", TIMEOUT, || {
        vm.sh(&init).map_err(|error| error.to_string())
    })?;
    vm.sh("echo x | docker secret create key -")?;
    vm.sh("docker service create --quiet --name mesh --replicas 2 -p 9100:9000 --secret key --no-resolve-image shoal/traffic:1")?;
    for (command, nodes) in [
        ("report", &[ADDRESS][..]),
        ("move --read-secrets mesh", &[ADDRESS, manager]),
        ("undo mesh", &[ADDRESS]),
        ("move --read-secrets mesh", &[ADDRESS]),
        ("finish --force", &[ADDRESS, manager]),
    ] {
        vm.sh(&format!("shoal --context bed migrate {command}"))?;
        for node in nodes {
            let ask = format!(
                "{} ask --tcp {node}:9100 --count 24 --fresh yes --wait 5000",
                image::traffic()?.display()
            );
            wait_for_responses(&format!("{node} after {command}"), 2, TIMEOUT, || {
                cluster.bed.at_switch(&ask).and_then(Output::ok)
            })?;
        }
    }
    cluster.ok("service rm mesh")?;
    wait_for_traffic(fixture)
}
