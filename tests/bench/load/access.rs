//! Measures what roles and the audit log cost, beside a build that has neither.
//!
//! Both clusters run the writes of the `writes` benchmark over mTLS, in alternating rounds. The clients of this build
//! are a named admin, and those of the baseline use the shared token.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use futures::future::try_join_all;
use shoal_ctl::client::{ClusterClient, ConnectTarget, Freshness, NewOperator};
use shoal_identity::PortableCredential;
use shoal_tests::loopback::Process;

use crate::managers::Managers;
use crate::writes::{DURATION, shoal_rate};

#[derive(Debug, Args)]
pub(crate) struct AccessArguments {
    /// Tarball of the build to compare with, from deploy/package
    #[arg(long)]
    baseline: PathBuf,
    /// Numbers of concurrent clients to measure
    #[arg(long, value_delimiter = ',', default_value = "1,64")]
    clients: Vec<usize>,
    /// Number of rounds; the table shows the means
    #[arg(long, default_value_t = 10)]
    rounds: u32,
}

/// A cluster, and the credential of its clients.
struct Contender {
    managers: Managers,
    credential: PortableCredential,
}

impl Contender {
    async fn new(managers: Managers, token: &str) -> Result<Self> {
        let mut credential = managers.client(0).await?.redeem(token).await?;
        credential.managers = vec![managers.hosts[0].address.to_string()];
        Ok(Self { managers, credential })
    }

    /// Returns the number of writes in one round, and the CPU seconds that the three managers used for them.
    async fn round(&self, clients: usize) -> Result<(f64, f64)> {
        let connect = |_| {
            ClusterClient::connect(
                ConnectTarget::Credential(self.credential.clone()),
                Freshness::Linearizable,
            )
        };
        let clients = try_join_all((0..clients).map(connect)).await?;
        let cpu_s = || self.managers.processes.iter().map(Process::cpu_s).sum::<f64>();
        let before = cpu_s();
        let writes = shoal_rate(clients).await? * DURATION.as_secs_f64();
        Ok((writes, cpu_s() - before))
    }
}

pub(crate) async fn measure(arguments: &AccessArguments) -> Result<()> {
    let baseline = Managers::form_from(&arguments.baseline, "").await?;
    let shared_token = baseline.token("operator").await?;
    let current = Managers::form("").await?;
    let admin = NewOperator {
        name: "load".to_owned(),
        role: "admin".to_owned(),
        ..NewOperator::default()
    };
    let token = current.client(0).await?.add_operator(admin).await?.token;
    let contenders = [
        Contender::new(baseline, &shared_token).await?,
        Contender::new(current, &token).await?,
    ];
    println!("clients  baseline per s  CPU µs  this build per s  CPU µs  ratio");
    for clients in &arguments.clients {
        let mut totals = [(0.0, 0.0); 2];
        for _ in 0..arguments.rounds {
            for (contender, total) in contenders.iter().zip(&mut totals) {
                let (writes, cpu_s) = contender.round(*clients).await?;
                *total = (total.0 + writes, total.1 + cpu_s);
            }
        }
        let seconds = f64::from(arguments.rounds) * DURATION.as_secs_f64();
        let [(old_rate, old_cpu), (rate, cpu)] =
            totals.map(|(writes, cpu_s)| (writes / seconds, cpu_s * 1e6 / writes));
        println!(
            "{clients:>7}  {old_rate:>14.0}  {old_cpu:>6.0}  {rate:>16.0}  {cpu:>6.0}  {:>5.2}",
            rate / old_rate
        );
    }
    Ok(())
}
