//! Sets up Docker Swarm mode on a bed, for coexistence tests and comparisons.

use super::Host;
use super::{Bed, Result};

/// Forms a Swarm of all hosts, with the first `managers` hosts as managers.
pub fn form(bed: &Bed, managers: usize) -> Result<()> {
    let first = bed.host(1);
    init(first)?;
    for host in &bed.hosts()[1..] {
        disable_live_restore(host)?;
        let role = if host.number() <= managers {
            "manager"
        } else {
            "worker"
        };
        let token = first.sh(&format!("docker swarm join-token -q {role}"))?;
        host.sh(&format!(
            "docker swarm join --token {} {}:2377",
            token.trim(),
            first.address()
        ))?;
    }
    Ok(())
}

/// Creates a Swarm with `host` as its only node.
pub fn init(host: &Host) -> Result<()> {
    disable_live_restore(host)?;
    host.sh(&format!("docker swarm init --advertise-addr {}", host.address()))
        .map(drop)
}

/// Swarm mode is incompatible with live-restore.
fn disable_live_restore(host: &Host) -> Result<()> {
    host.put("/etc/docker/daemon.json", "{}\n")?;
    host.engine_kill()?;
    host.engine_start()
}
