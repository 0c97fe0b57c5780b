//! Measures the latency of CLI commands that start no container: printing help, validating a large Compose
//! file, listing many services, and redeploying an unchanged stack.

use anyhow::Result;
use shoal_tests::bed::Host;

use crate::containers::{Of, until_count};
use crate::shapes::{Arena, measured};
use crate::table::Measured;

const STACK: &str = "bench";
const FILE: &str = "/root/bench.yaml";
/// Runs of each command. The reported time is their mean.
const TIMES: usize = 20;

/// Times `--help` and the validation of a Compose file with 500 services.
pub(crate) fn alone(arena: &Arena<'_>) -> Result<Vec<Measured>> {
    const SERVICES: usize = 500;
    let host = arena.leader()?;
    put(host, SERVICES, 1)?;
    let help = one_ms(host, arena.peer.help())?;
    let check = one_ms(host, &arena.peer.check(FILE))?;
    Ok(vec![
        measured("help (ms)", help),
        measured(format!("check of a file of {SERVICES} services (ms)"), check),
    ])
}

/// Times the listing of 1,000 services that have no tasks.
pub(crate) fn list(arena: &Arena<'_>) -> Result<Vec<Measured>> {
    // A transaction changes at most 1,000 objects and each service takes two, so spread the services over
    // several stacks.
    const STACKS: [&str; 4] = ["bench1", "bench2", "bench3", "bench4"];
    const SERVICES: usize = 250;
    let host = arena.leader()?;
    put(host, SERVICES, 0)?;
    for stack in STACKS {
        host.sh(&arena.peer.deploy(FILE, stack))?;
    }
    let list = one_ms(host, arena.peer.list())?;
    for stack in STACKS {
        host.sh(&arena.peer.remove_stack(stack))?;
    }
    let all = STACKS.len() * SERVICES;
    Ok(vec![measured(format!("list of {all} services (ms)"), list)])
}

/// Times the redeploy of an unchanged stack with 20 running services.
pub(crate) fn again(arena: &Arena<'_>) -> Result<Vec<Measured>> {
    const SERVICES: usize = 20;
    const OF: Of = Of::Stack(STACK);
    let host = arena.leader()?;
    put(host, SERVICES, 1)?;
    let deploy = arena.peer.deploy(FILE, STACK);
    host.sh(&deploy)?;
    until_count(arena.bed, OF, SERVICES)?;
    let again = one_ms(host, &deploy)?;
    host.sh(&arena.peer.remove_stack(STACK))?;
    until_count(arena.bed, OF, 0)?;
    Ok(vec![measured(
        format!("unchanged stack of {SERVICES} services (ms)"),
        again,
    )])
}

fn put(host: &Host, services: usize, replicas: usize) -> Result<()> {
    let services: String = (1..=services)
        .map(|number| {
            format!("  s{number}:\n    image: shoal/idle:1\n    deploy:\n      replicas: {replicas}\n")
        })
        .collect();
    host.put(FILE, format!("version: \"3.8\"\nservices:\n{services}"))?;
    Ok(())
}

fn one_ms(host: &Host, command: &str) -> Result<f64> {
    // The first run is not timed, because it loads the binary from disk.
    let out = host.sh(&format!(
        "set -e; {command} >/dev/null; a=$(date +%s%N); for i in $(seq {TIMES}); do {command} >/dev/null; done; \
         echo $(( $(date +%s%N) - a ))"
    ))?;
    let all_ns: f64 = out.trim().parse()?;
    Ok(all_ns / 1e6 / TIMES as f64)
}
