//! Tests Shoal's Docker API with docker-py and Ansible's `community.docker`, both from PyPI. They run on the
//! test machine and connect to the socket of h1.

use std::process::Command;

use shoal_bed::{Result, rootfs};
use shoal_tests::cluster::Cluster;

use super::{HOST_SOCKET, source_file};

#[test]
fn docker_py_and_ansible_manage_services() -> Result<()> {
    let programs = rootfs::clients("python")?.join("python/bin");
    let cluster = Cluster::new(1, 1)?;
    let socket = cluster.bed.host(1).outside_path(HOST_SOCKET)?;
    let run = |program: &str, file: &str| {
        let mut command = Command::new(programs.join(program));
        command
            .arg(source_file(file))
            .env("DOCKER_HOST", format!("unix://{}", socket.display()));
        let output = command
            .env("LC_ALL", "C.UTF-8")
            .output()
            .expect("the client is installed");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "{file}: {text}");
        text
    };

    run("python", "docker_py.py");
    run("ansible-playbook", "playbook.yaml");
    // Ansible's task list fails on a task that has no container yet, and Swarm's API omits that status too.
    cluster.ok("service wait web")?;
    let second_run = run("ansible-playbook", "playbook.yaml");
    assert!(second_run.contains(" changed=0 "), "{second_run}");
    run("ansible-playbook", "playbook_changes.yaml");
    assert!(cluster.list("service ls")?.is_empty());
    Ok(())
}
