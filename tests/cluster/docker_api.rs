//! Docker's Swarm API, with real and unmodified clients.
//!
//! | module | subject |
//! | --- | --- |
//! | `oracle` | the same session and the same Prometheus on a real Swarm and on Shoal |
//! | `sockets` | the sockets of hosts, tasks and workstations, and their rights |
//! | `traefik` | Traefik's Swarm and Docker providers |
//! | `python` | docker-py and Ansible |

mod oracle;
mod python;
mod sockets;
mod traefik;

use std::path::{Path, PathBuf};
use std::time::Duration;

use shoal_tests::bed::{Bed, Engine, Host, Result, image};
use shoal_tests::cluster::Cluster;

use self::sockets::{
    a_demoted_node_loses_its_rights, a_read_only_socket_works_on_a_worker, a_task_on_a_manager_gets_the_api,
    a_workstation_has_the_rights_of_its_context, credentials_of_the_docker_cli_reach_other_nodes,
    sockets_survive_the_agent_and_the_leader, stuck_clients_hold_up_nobody,
    the_host_socket_combines_engine_and_cluster,
};
use self::traefik::{traefik_2_finds_services_and_containers, traefik_3_runs_the_example};

const TIMEOUT: Duration = Duration::from_secs(180);
const HOST_SOCKET: &str = "/run/shoal/docker.sock";
/// The only host of [`cluster`] that is no manager.
const WORKER: usize = 4;

shoal_tests::scenarios!(
    four_nodes,
    cluster,
    [
        the_host_socket_combines_engine_and_cluster,
        stuck_clients_hold_up_nobody,
        a_task_on_a_manager_gets_the_api,
        a_read_only_socket_works_on_a_worker,
        a_workstation_has_the_rights_of_its_context,
        credentials_of_the_docker_cli_reach_other_nodes,
        traefik_2_finds_services_and_containers,
        traefik_3_runs_the_example,
        sockets_survive_the_agent_and_the_leader,
        a_demoted_node_loses_its_rights,
    ]
);

fn cluster() -> Result<Cluster> {
    let bed = Bed::with_engines(&[Engine::V28, Engine::V20, Engine::V26, Engine::V20])?;
    image::load(bed.hosts())?;
    Cluster::form(bed, 3)
}

/// Returns a shell command that runs `script` with the docker CLI connected to Shoal's socket on the host.
fn through_shoal(script: &str) -> String {
    format!("export DOCKER_HOST=unix://{HOST_SOCKET}; {script}")
}

/// Creates an image on a host from `program`, busybox and the host's C library, unless the image exists.
fn import_image(host: &Host, name: &str, program: &Path) -> Result<()> {
    let (directory, file) = (
        program.parent().unwrap_or(program),
        program.file_name().unwrap_or_default(),
    );
    host.sh(&format!(
        "docker inspect {name} >/dev/null 2>&1 || tar -ch /usr/bin/busybox $(ldd /usr/bin/docker | grep -o '/[^ ]*') \
         --no-recursion /tmp -C {} {file} | docker import -c 'ENTRYPOINT [\"/{file}\"]' - {name}",
        directory.display(),
        file = file.display()
    ))
    .map(drop)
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
