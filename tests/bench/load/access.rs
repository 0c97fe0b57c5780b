//! Measures what roles and the audit log cost, beside a build that has neither.
//!
//! Both clusters run the writes of the `writes` benchmark over mTLS, in short alternating rounds, so that changes in the
//! machine's speed affect both alike. The clients of this build
//! are a named admin, and those of the baseline use the shared token.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use futures::future::try_join_all;
use shoal_ctl::client::{ClusterClient, ConnectTarget, Freshness, NewOperator};
use shoal_identity::PortableCredential;
use shoal_tests::loopback::Process;

use crate::managers::Managers;
use crate::writes::shoal_rate;

const ROUND: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(crate) struct AccessArguments {
    /// Tarball of the build to compare with, from deploy/package
    #[arg(long)]
    baseline: PathBuf,
    /// Numbers of concurrent clients to measure
    #[arg(long, value_delimiter = ',', default_value = "1,64,256")]
    clients: Vec<usize>,
    /// Number of rounds; the table shows the means
    #[arg(long, default_value_t = 40)]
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

    async fn connect(&self, clients: usize) -> Result<Vec<ClusterClient>> {
        let connect = |_| {
            ClusterClient::connect(
                ConnectTarget::Credential(self.credential.clone()),
                Freshness::Linearizable,
            )
        };
        try_join_all((0..clients).map(connect)).await
    }

    /// Returns the CPU seconds that the three managers have used.
    fn cpu_s(&self) -> f64 {
        self.managers.processes.iter().map(Process::cpu_s).sum()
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
        let mut connections = [
            contenders[0].connect(*clients).await?,
            contenders[1].connect(*clients).await?,
        ];
        let mut totals = [(0.0, 0.0); 2];
        for _ in 0..arguments.rounds {
            for (index, contender) in contenders.iter().enumerate() {
                let cpu_before = contender.cpu_s();
                let (writes, cpu_s) = &mut totals[index];
                *writes += shoal_rate(&mut connections[index], ROUND).await? * ROUND.as_secs_f64();
                *cpu_s += contender.cpu_s() - cpu_before;
            }
        }
        let seconds = f64::from(arguments.rounds) * ROUND.as_secs_f64();
        let [(old_rate, old_cpu), (rate, cpu)] =
            totals.map(|(writes, cpu_s)| (writes / seconds, cpu_s * 1e6 / writes));
        println!(
            "{clients:>7}  {old_rate:>14.0}  {old_cpu:>6.0}  {rate:>16.0}  {cpu:>6.0}  {:>5.2}",
            rate / old_rate
        );
    }
    Ok(())
}
