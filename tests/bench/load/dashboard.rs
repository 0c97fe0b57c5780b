//! Measures `shoal ui` on a large cluster. This module builds the cluster, and `browser/benchmark.js` measures.

use std::process::Command;

use anyhow::{Result, ensure};
use clap::Args;
use shoal_tests::browser;

use crate::managers::{Managers, service, settle};
use crate::tasks::{start_agents, wait_until_idle};

/// The services of the only stack. They have no tasks, and are not among `--services`.
const STACK_SERVICES: usize = 30;

#[derive(Debug, Args)]
pub(crate) struct DashboardArguments {
    /// Number of agents
    #[arg(long, default_value_t = 200)]
    agents: usize,
    /// Number of services
    #[arg(long, default_value_t = 1_000)]
    services: usize,
    /// Number of replicas of each service
    #[arg(long, default_value_t = 10)]
    replicas: u64,
}

pub(crate) async fn measure(arguments: &DashboardArguments) -> Result<()> {
    let &DashboardArguments {
        agents,
        services,
        replicas,
    } = arguments;
    let managers = Managers::form("env SHOAL_MAX_NODES=10000").await?;
    let leader = &managers.hosts[0];
    // The agents run at a lower priority than the browser, which must not make their nodes count as down.
    leader.run("shoal cluster update --heartbeat-misses 100")?;
    let identities = tempfile::tempdir_in("/dev/shm")?;
    let processes = start_agents(&managers, identities.path(), agents, None).await?;
    let mut client = managers.client(0).await?;
    for number in 0..services {
        client
            .create_service(&service(&format!("service-{number}"), replicas), None)
            .await?;
    }
    let all_run = async || {
        let rows = client.services(Vec::new()).await?;
        Ok(rows.iter().all(|row| row.running == replicas))
    };
    settle(leader, all_run).await?;
    // The stack's page needs a stack.
    let entries = (0..STACK_SERVICES)
        .map(|number| format!("  s{number}: {{image: 'load:1', deploy: {{replicas: 0}}}}\n"));
    let file = format!("services:\n{}", String::from_iter(entries));
    std::fs::write(leader.directory.join("shop.yaml"), file)?;
    leader.run("shoal stack deploy -d -q --resolve-image never -c shop.yaml shop")?;
    wait_until_idle(&processes).await;

    println!(
        "{agents} nodes, {services} services, {} tasks",
        services as u64 * replicas
    );
    let status = Command::new("node")
        .arg(format!("{}/benchmark.js", browser::SCRIPTS))
        .arg(format!("http://{}/metrics", leader.health))
        .env("NODE_PATH", browser::install()?)
        .env("SHOAL_PROGRAM", leader.directory.join("bin/shoal"))
        .env("SHOAL_HOST", format!("unix://{}", leader.socket().display()))
        .status()?;
    ensure!(status.success(), "benchmark.js failed with {status}");
    Ok(())
}
