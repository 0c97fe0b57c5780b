//! Measures two deploys of a plain Compose file whose health check runs every 30 seconds, from the command to its exit:
//! a release of three replicas beside Swarm, and the first deploy of a `depends_on` chain beside Compose.
//!
//! After each command, the Engines must run exactly the new version's containers, and each of them must respond.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use shoal_bed::Bed;

use crate::containers::{Selector, TIMEOUT, wait_for_count};
use crate::orchestrator::create_bed;
use crate::table::median;
use crate::{shoal, swarm};

const HOSTS: usize = 3;
/// The replicas of the release, and the services of the chain.
const CONTAINERS: usize = 3;

/// The keys of every service. `shoal/web` would bring a start interval of its own, and `shoal/idle` has the same programs.
const SERVICE: &str = "image: shoal/idle:1, command: [/bin/web], environment: {VERSION: 'v${V}'}, labels: [bench], \
    healthcheck: {test: [CMD, /bin/healthy], interval: 30s}";
const RELEASE: &str = "
services:
  web: {SERVICE, ports: ['8000:8000'], deploy: {replicas: 3}}
";
const CHAIN: &str = "
services:
  db: {SERVICE}
  api: {SERVICE, depends_on: {db: {condition: service_healthy}}}
  web: {SERVICE, depends_on: {api: {condition: service_healthy}}}
";

// The images are in no registry.
const SHOAL_DEPLOY: &str = "shoal stack deploy --resolve-image never -c bench.yaml bench";
const SHOAL_REMOVE: &str = "shoal stack rm bench";
const SWARM_DEPLOY: &str = "docker stack deploy --detach=false --resolve-image never -c bench.yaml bench";
const SWARM_REMOVE: &str = "docker stack rm bench";
const COMPOSE_DEPLOY: &str = "docker-compose -f bench.yaml -p chain up --wait";
const COMPOSE_REMOVE: &str = "docker-compose -f bench.yaml -p chain down";

#[derive(Debug, Args)]
pub(crate) struct DeploysArguments {
    /// Number of rounds; each round measures both sides once
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
}

/// A program that deploys Compose files on a bed.
struct Deployer<'a> {
    name: &'static str,
    bed: &'a Bed,
    deploy: &'static str,
    remove: &'static str,
}

pub(crate) fn measure(arguments: &DeploysArguments) -> Result<()> {
    let (peers, own) = (create_bed(HOSTS)?, create_bed(HOSTS)?);
    swarm::Swarm::form(&peers)?;
    shoal::Shoal::form(&own)?;
    peers.host(1).apt_install("docker-compose")?;
    let [shoal, swarm, compose] = [
        ("Shoal", &own, SHOAL_DEPLOY, SHOAL_REMOVE),
        ("Swarm", &peers, SWARM_DEPLOY, SWARM_REMOVE),
        ("Compose", &peers, COMPOSE_DEPLOY, COMPOSE_REMOVE),
    ]
    .map(|(name, bed, deploy, remove)| Deployer {
        name,
        bed,
        deploy,
        remove,
    });

    for deployer in [&swarm, &shoal] {
        deployer.time(RELEASE, 0)?;
    }
    compare(
        "release of 3 replicas",
        [&swarm, &shoal],
        arguments.rounds,
        |deployer, round| deployer.time(RELEASE, round),
    )?;
    for deployer in [&swarm, &shoal] {
        deployer.remove()?;
    }
    compare(
        "chain of 3 services",
        [&compose, &shoal],
        arguments.rounds,
        |deployer, round| {
            let seconds = deployer.time(CHAIN, round)?;
            deployer.remove()?;
            Ok(seconds)
        },
    )
}

/// Runs `time` for a peer and for Shoal in turns, and prints their medians and the ratio.
fn compare(
    metric: &str,
    sides: [&Deployer<'_>; 2],
    rounds: u32,
    time: impl Fn(&Deployer<'_>, u32) -> Result<f64>,
) -> Result<()> {
    let mut samples = [Vec::new(), Vec::new()];
    for round in 1..=rounds {
        for (side, samples) in sides.iter().zip(&mut samples) {
            let seconds = time(side, round)?;
            eprintln!("{:<8} {metric}: {seconds:.1} s", side.name);
            samples.push(seconds);
        }
    }
    let (peer, own) = median(&samples[0])
        .zip(median(&samples[1]))
        .context("no round has run")?;
    println!(
        "{metric}: {} {peer:.1} s, Shoal {own:.1} s, ratio {:.2}",
        sides[0].name,
        own / peer
    );
    Ok(())
}

impl Deployer<'_> {
    /// Deploys a version of `file`, and returns the command's time in seconds.
    fn time(&self, file: &str, version: u32) -> Result<f64> {
        let host = self.bed.host(1);
        host.put("/root/bench.yaml", file.replace("SERVICE", SERVICE))?;
        let start = Instant::now();
        host.exec_with_timeout(TIMEOUT, &format!("V={version} {}", self.deploy))?
            .ok()?;
        let seconds = start.elapsed().as_secs_f64();

        let request = "for id in $(docker ps -q -f label=bench); do docker exec $id wget -q -O - 127.0.0.1:8000 || exit; done";
        let mut responses = Vec::new();
        for host in self.bed.hosts() {
            responses.extend(host.sh(request)?.lines().map(str::to_owned));
        }
        let is_new = |response: &String| response.ends_with(&format!("version v{version}"));
        ensure!(
            responses.len() == CONTAINERS && responses.iter().all(is_new),
            "{} exited before version v{version} was complete: {responses:?}",
            self.name
        );
        Ok(seconds)
    }

    fn remove(&self) -> Result<()> {
        self.bed.host(1).exec_with_timeout(TIMEOUT, self.remove)?.ok()?;
        wait_for_count(self.bed, Selector::Stack("bench"), 0)
    }
}
