//! Sets up Docker Swarm mode on a bed, for coexistence tests and comparisons.

use super::{Bed, Result};

/// Forms a Swarm of all hosts, with the first `managers` hosts as managers.
pub fn form(bed: &Bed, managers: usize) -> Result<()> {
    let first = bed.host(1);
    // Swarm mode is incompatible with live-restore.
    for host in bed.hosts() {
        host.put("/etc/docker/daemon.json", "{}\n")?;
        host.engine_kill()?;
        host.engine_start()?;
    }
    first.sh(&format!("docker swarm init --advertise-addr {}", first.address()))?;
    for host in &bed.hosts()[1..] {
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
