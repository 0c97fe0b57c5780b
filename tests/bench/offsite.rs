//! Measures the backup of a volume to a bucket, beside `tar | gzip -1 | age` to the same S3 server.
//!
//! Half of the volume is text that compresses well, and half is random bytes.

use std::time::{Duration, Instant};

use anyhow::Result;
use shoal_tests::s3::{BUCKET, S3Server};

use crate::shoal::Shoal;

const TIMEOUT: Duration = Duration::from_secs(3_600);
const AGENT: &str = "/proc/$(systemctl show --value -p MainPID shoal-agent)";

#[derive(Debug, clap::Args)]
pub(crate) struct OffsiteArguments {
    /// Size of the volume in MiB
    #[arg(long, default_value_t = 2_048)]
    mib: u64,
    /// Number of rounds
    #[arg(long, default_value_t = 3)]
    rounds: usize,
}

pub(crate) fn measure(arguments: &OffsiteArguments) -> Result<()> {
    let bed = crate::create_bed(1)?;
    Shoal::form(&bed)?;
    let (host, s3) = (bed.host(1), S3Server::start(&bed)?);
    let sh = |command: &str| host.exec_with_timeout(TIMEOUT, &s3.script(command))?.ok();
    s3.add_target(host, "offsite", "--cluster-schedule none --min-age 0")?;
    sh(
        "shoal service create --no-resolve-image --name db --mount type=volume,source=data,target=/data \
        --backup volume=data,to=offsite,live=true shoal/idle:1",
    )?;
    let directory = sh("docker volume inspect -f '{{.Mountpoint}}' data")?;
    let half = (arguments.mib << 20) / 2;
    sh(&format!(
        "cd {directory} && seq inf | head -c {half} >text && head -c {half} /dev/urandom >random && sync -f ."
    ))?;

    let pipeline = format!(
        "bash -o pipefail -c 'tar -C {directory} -c . | gzip -1 | age -r {} | \
         mc pipe --quiet --part-size 16MiB bed/{BUCKET}/baseline'",
        s3.recipient
    );
    let time = |command: &str| -> Result<(f64, String)> {
        sh(&format!("mc rb --force bed/{BUCKET} && mc mb bed/{BUCKET}"))?;
        let start = Instant::now();
        sh(command)?;
        Ok((
            start.elapsed().as_secs_f64(),
            sh(&format!("mc du bed/{BUCKET} | cut -f 1"))?,
        ))
    };
    let agent_mib = |field: &str| {
        sh(&format!(
            "awk '/^{field}/ {{ print int($2 / 1024) }}' {AGENT}/status"
        ))
    };
    println!(
        "a volume of {} MiB; the idle agent has {} MiB",
        arguments.mib,
        agent_mib("VmRSS")?
    );
    println!("pipeline s  its object  shoal s  its object  ratio  agent's peak MiB  afterwards");
    for _ in 0..arguments.rounds {
        let (peer, peer_size) = time(&pipeline)?;
        let (shoal, size) = time("shoal backup run data")?;
        let (ratio, peak, after) = (shoal / peer, agent_mib("VmHWM")?, agent_mib("VmRSS")?);
        println!(
            "{peer:>10.1}  {peer_size:>10}  {shoal:>7.1}  {size:>10}  {ratio:>5.2}  {peak:>16}  {after:>10}"
        );
        sh("shoal backup verify data --identity backup.key")?;
    }
    Ok(())
}
