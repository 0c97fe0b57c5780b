//! Measures time and memory at the cluster's size limits: the largest service, the largest total of config
//! data and a long history of deploys.

use std::time::{Duration, Instant};

use anyhow::Result;
use shoal_proto::object::config::CONFIG_BYTES_MAX;

use crate::managers::{Managers, service, settle};

const CONFIG_MIB: usize = 250;
const DEPLOYS: usize = 2_000;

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

/// Deploys a stack of 30 services [`DEPLOYS`] times, and prints each manager's memory on the way. A service has 20
/// variables and no replicas, and a deploy changes one variable of the first service.
pub(crate) async fn measure_deploys() -> Result<()> {
    let managers = Managers::form("").await?;
    let host = &managers.hosts[0];
    let entry = |number: usize| {
        let variables = (0..20).map(|key| format!("SETTING_{key}: value-{number}-{key}-of-usual-length"));
        let variables = Vec::from_iter(variables).join(", ");
        let version = if number == 0 { "V: '${V}', " } else { "" };
        format!(
            "  s{number}: {{image: 'load:1', deploy: {{replicas: 0}}, environment: {{{version}{variables}}}}}"
        )
    };
    let services = Vec::from_iter((0..30).map(entry)).join("\n");
    std::fs::write(
        host.directory.join("busy.yaml"),
        format!("services:\n{services}\n"),
    )?;
    for version in 1..=DEPLOYS {
        host.run(&format!(
            "env V={version} shoal stack deploy -d -q --resolve-image never -c busy.yaml busy"
        ))?;
        if version == 1 || version.is_multiple_of(DEPLOYS / 4) {
            let memory = managers.processes.iter().map(|manager| {
                format!(
                    "{:.0} MiB (peak {:.0})",
                    manager.resident_mib(),
                    manager.peak_mib()
                )
            });
            println!(
                "deploy {version}, leader first: {}",
                Vec::from_iter(memory).join(", ")
            );
        }
    }
    Ok(())
}
