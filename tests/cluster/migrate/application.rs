//! Follows the guide from a live Swarm to its end, from a workstation over SSH.

use std::time::Duration;

use shoal_bed::{Result, ssh};
use shoal_tests::guide;
use shoal_tests::live_swarm::{self, NOTE, READ_NOTES};

use super::{TIMEOUT, containers, migrate};
use crate::setup::assert_output;

#[test]
fn traefik_and_its_application_serve_the_same_rows() -> Result<()> {
    let bed = live_swarm::start()?;
    let workstation = bed.host(4);
    let follow = |heading: &str| {
        guide::run_section(&bed, "start/from-swarm.md", heading)?;
        let rows = workstation.wait_sh("the rows", Duration::from_secs(90), READ_NOTES);
        assert_eq!(
            rows.map_err(|error| error.to_string()).as_deref(),
            Ok(NOTE),
            "after {heading}"
        );
        containers(&bed)
    };
    let on_swarm = containers(&bed)?;
    // The report needs the Engine's socket, through a group or through sudo.
    ssh::add_user(bed.host(2), "ann", "")?;
    bed.host(2).sh("usermod --append --groups docker ann")?;
    ssh::add_user(bed.host(3), "bob", "NOPASSWD: ALL")?;
    let page = guide::page("start/from-swarm.md");
    let shown = page
        .split("```")
        .find_map(|block| block.strip_prefix("text\nstack"))
        .expect("the page shows a report");
    for login in ["ann@h2", "bob@h3"] {
        let lines: Vec<_> = shown.lines().filter(|line| !line.contains("root@h1")).collect();
        assert_output(
            &migrate(workstation, &format!("report --from {login}"))?,
            0,
            &lines,
        );
    }
    assert_eq!(follow("Read the report")?, on_swarm);
    assert_eq!(follow("Install Shoal beside Swarm")?, on_swarm);
    assert_output(
        &migrate(workstation, "move --from h1 notes")?,
        1,
        &["share network proxy", "move --from h1 edge notes"],
    );

    let moved = follow("Move a group")?;
    assert_eq!(bed.host(1).sh("docker service ls --quiet")?, "");
    assert_eq!(follow("Deploy your own files")?, moved);
    workstation.sh(
        "for stack in edge notes; do shoal stack diff --exit-code -c stacks/$stack.yaml $stack || exit; done",
    )?;
    assert_eq!(
        workstation.sh("find stacks .config/shoal/migrations -perm /077")?,
        ""
    );
    workstation.sh("! grep -rFf db_password.txt stacks .config")?;
    bed.on_all(|host| host.sh("! journalctl | grep -aFf notes/db_password.txt && ! grep -rsFf notes/db_password.txt /var/lib/shoal /var/log").map(drop))?;

    follow("Go back")?;
    assert_output(
        &migrate(workstation, "finish --force --from h1")?,
        1,
        &["Swarm still runs edge, notes"],
    );
    let moved = follow("Move a group")?;
    // A run that ends after the first host has left.
    workstation.exec_with_timeout(TIMEOUT, ": >run; setsid shoal migrate finish --force --from h1 2>run & \
        until test $(grep -c removing run) = 2; do kill -0 $! || { cat run; exit 1; }; sleep 0.05; done; kill -KILL -$!")?.ok()?;
    assert_eq!(follow("End the Swarm")?, moved);
    for host in &bed.hosts()[..3] {
        assert_eq!(
            host.sh("docker info --format '{{.Swarm.LocalNodeState}} {{.LiveRestoreEnabled}}'")?,
            "inactive true"
        );
        host.sh("! docker network ls | grep -E 'overlay|docker_gwbridge' && systemctl restart docker")?;
    }
    assert_eq!(workstation.sh("ls .config/shoal/migrations")?, "");
    assert_eq!(follow("End the Swarm")?, moved);
    Ok(())
}
