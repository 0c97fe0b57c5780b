//! Tests Shoal's implementation of Docker's Swarm API with real, unmodified clients.
//!
//! | module | subject |
//! | --- | --- |
//! | `oracle` | docker CLI output, raw requests and Prometheus discovery, compared with a real Swarm |
//! | `sockets` | the API sockets for hosts, tasks and workstations, and their permissions |
//! | `docker_29` | the docker CLI 29, which parses addresses strictly |
//! | `traefik` | Traefik's Swarm and Docker providers |
//! | `containers` | standalone containers on cluster networks, and a worker's view of the cluster |
//! | `python` | docker-py and Ansible |
//! | `dockerode` | dockerode |

mod containers;
mod docker_29;
mod dockerode;
mod oracle;
mod python;
mod sockets;
mod traefik;

use std::path::{Path, PathBuf};
use std::time::Duration;

use shoal_bed::{Bed, Engine, Host, Result, image};
use shoal_tests::cluster::Cluster;

use self::docker_29::docker_29_reads_the_cluster_after_a_refused_nameserver;
use self::sockets::{
    demotion_revokes_swarm_api_access, docker_cli_registry_credentials_reach_other_nodes,
    host_socket_serves_the_engine_and_swarm_apis, read_only_mount_only_reads,
    read_only_socket_works_on_a_worker, sockets_survive_agent_restart_and_leader_failover,
    stalled_log_clients_do_not_block_other_clients, task_on_a_manager_can_use_the_swarm_api,
    workstation_socket_has_the_rights_of_its_context,
};
use self::traefik::{
    traefik_2_finds_services_and_containers, traefik_3_follows_releases, traefik_3_runs_the_example,
};

const TIMEOUT: Duration = Duration::from_secs(180);
const HOST_SOCKET: &str = "/run/shoal/docker.sock";
/// The only host of [`cluster`] that is not a manager.
const WORKER: usize = 4;

shoal_tests::scenarios!(
    four_nodes,
    cluster,
    [
        host_socket_serves_the_engine_and_swarm_apis,
        stalled_log_clients_do_not_block_other_clients,
        task_on_a_manager_can_use_the_swarm_api,
        read_only_socket_works_on_a_worker,
        read_only_mount_only_reads,
        workstation_socket_has_the_rights_of_its_context,
        docker_cli_registry_credentials_reach_other_nodes,
        docker_29_reads_the_cluster_after_a_refused_nameserver,
        traefik_2_finds_services_and_containers,
        traefik_3_runs_the_example,
        traefik_3_follows_releases,
        sockets_survive_agent_restart_and_leader_failover,
        demotion_revokes_swarm_api_access,
    ]
);

/// Creates a cluster of four hosts with mixed Engine versions. h1 to h3 are the managers.
fn cluster() -> Result<Cluster> {
    let bed = Bed::with_engines(&[Engine::V28, Engine::V20, Engine::V26, Engine::V20])?;
    image::load(bed.hosts())?;
    Cluster::form(bed, 3)
}

/// Returns a shell command that runs `script` with the docker CLI connected to Shoal's socket on the host.
fn through_shoal(script: &str) -> String {
    format!("export DOCKER_HOST=unix://{HOST_SOCKET}; {script}")
}

fn source_file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("cluster/docker_api")
        .join(name)
}

/// Copies a file of this module's directory to `/root` on the host.
fn put_file(host: &Host, name: &str) -> Result<()> {
    let content = std::fs::read(source_file(name)).expect("the file is part of the tests");
    host.put(&format!("/root/{name}"), content)
}
