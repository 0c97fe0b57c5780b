//! Measures time and memory at the cluster's size limits: the largest service and the largest total of config
//! data.

use std::time::{Duration, Instant};

use anyhow::Result;
use shoal_proto::object::config::CONFIG_BYTES_MAX;

use crate::managers::{Managers, service, settle};

const CONFIG_MIB: usize = 250;

/// Times scaling up, listing and scaling down. No agent has joined, so every task stays pending.
pub(crate) async fn measure_pending(replicas: u64) -> Result<()> {
    let managers = Managers::form("").await?;
    let mut client = managers.client(0).await?;
    client.create_service(&service("load", 0), None).await?;
    println!("scale to {replicas}: {:.1} s", scale(&managers, replicas).await?);
    let (seconds, peak) = managers.hosts[0].run("shoal service ps load")?;
    println!("service ps: {seconds:.1} s, {peak:.0} MiB");
    println!("scale to 0: {:.1} s", scale(&managers, 0).await?);
    println!(
        "leader's peak memory: {:.0} MiB",
        managers.processes[0].peak_mib()
    );
    Ok(())
}

/// Scales the service, and returns the seconds until it has that many tasks.
async fn scale(managers: &Managers, replicas: u64) -> Result<f64> {
    let mut client = managers.client(0).await?;
    let began = Instant::now();
    client.scale(&[("load".to_owned(), replicas)]).await?;
    let is_done = async || Ok(client.map_tasks(Vec::new(), drop).await?.len() as u64 == replicas);
    Ok((settle(&managers.hosts[0], is_done).await? - began).as_secs_f64())
}

/// Prints the leader's memory with [`CONFIG_MIB`] of configs, and its peak while it restarts.
pub(crate) async fn measure_configs() -> Result<()> {
    let mut managers = Managers::form("").await?;
    let host = &managers.hosts[0];
    for number in 0..(CONFIG_MIB << 20) / CONFIG_BYTES_MAX {
        let content = format!("{number:08}").repeat(CONFIG_BYTES_MAX / 8);
        std::fs::write(host.directory.join("content"), content)?;
        host.run(&format!("shoal config create config-{number} content"))?;
    }
    // Wait for the last snapshot, which is written in the background.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let leader = managers.processes.remove(0);
    println!(
        "{CONFIG_MIB} MiB of configs: the leader uses {:.0} MiB (peak {:.0} MiB)",
        leader.resident_mib(),
        leader.peak_mib()
    );
    drop(leader);
    let restarted = host.start_manager()?;
    host.wait("shoal --stale config inspect config-0")?;
    println!("peak memory during its restart: {:.0} MiB", restarted.peak_mib());
    Ok(())
}
