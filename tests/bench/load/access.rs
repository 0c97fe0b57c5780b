//! Compares an operator's writes with those of another build. `tests/README.md` describes a baseline that shows the cost
//! of roles and the audit log.
//!
//! Both clusters run the writes of the `writes` benchmark over mTLS, in short alternating rounds, so that changes in the
//! machine's speed affect both alike. Two clusters of the same build differ by a few percent, so the benchmark forms
//! several pairs, and swaps which one goes first.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Args;
use futures::future::try_join_all;
use shoal_bed::process::Process;
use shoal_client::api::{ClusterClient, ConnectTarget, Freshness, NewOperator};
use shoal_identity::PortableCredential;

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
    /// Number of cluster pairs to form; the table shows their mean, and the range of their ratios
    #[arg(long, default_value_t = 6)]
    pairs: usize,
    /// Number of rounds for each pair and number of clients
    #[arg(long, default_value_t = 15)]
    rounds: u32,
}

/// The totals of one or more rounds.
#[derive(Debug, Default, Clone, Copy)]
struct Totals {
    writes: f64,
    seconds: f64,
    cpu_s: f64,
}

impl Totals {
    fn plus(self, other: Self) -> Self {
        Self {
            writes: self.writes + other.writes,
            seconds: self.seconds + other.seconds,
            cpu_s: self.cpu_s + other.cpu_s,
        }
    }

    fn rate(self) -> f64 {
        self.writes / self.seconds
    }

    fn cpu_us_per_write(self) -> f64 {
        self.cpu_s * 1e6 / self.writes
    }
}

/// A cluster, and the credential of its clients.
struct Contender {
    managers: Managers,
    credential: PortableCredential,
}

impl Contender {
    async fn form(tarball: &Path) -> Result<Self> {
        let managers = Managers::form_from(tarball, "").await?;
        let admin = NewOperator {
            name: "load".to_owned(),
            role: "admin".to_owned(),
            ..NewOperator::default()
        };
        let token = managers.client(0).await?.add_operator(admin).await?.token;

        let mut credential = managers.client(0).await?.redeem(&token).await?;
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

    async fn run_round(&self, clients: &mut [ClusterClient]) -> Result<Totals> {
        let (started, cpu_before) = (Instant::now(), self.cpu_s());
        let rate = shoal_rate(clients, ROUND).await?;
        let seconds = started.elapsed().as_secs_f64();
        Ok(Totals {
            writes: rate * seconds,
            seconds,
            cpu_s: self.cpu_s() - cpu_before,
        })
    }

    /// Returns the CPU seconds that the three managers have used.
    fn cpu_s(&self) -> f64 {
        self.managers.processes.iter().map(Process::cpu_s).sum()
    }
}

pub(crate) async fn measure(arguments: &AccessArguments) -> Result<()> {
    let mut rows = vec![Vec::new(); arguments.clients.len()];
    for pair in 0..arguments.pairs {
        let is_swapped = pair % 2 == 1;
        let contenders = if is_swapped {
            [
                Contender::form(&shoal_bed::package::tarball()?).await?,
                Contender::form(&arguments.baseline).await?,
            ]
        } else {
            [
                Contender::form(&arguments.baseline).await?,
                Contender::form(&shoal_bed::package::tarball()?).await?,
            ]
        };
        for (clients, row) in arguments.clients.iter().zip(&mut rows) {
            let [first, second] = alternate(&contenders, *clients, arguments.rounds).await?;
            row.push(if is_swapped {
                [second, first]
            } else {
                [first, second]
            });
        }
    }
    println!("clients  baseline per s  CPU µs  this build per s  CPU µs  ratio  range");
    for (clients, pairs) in arguments.clients.iter().zip(&rows) {
        print_row(*clients, pairs);
    }
    Ok(())
}

/// Runs alternating rounds, and returns the totals of each contender.
async fn alternate(contenders: &[Contender; 2], clients: usize, rounds: u32) -> Result<[Totals; 2]> {
    let mut connections = [
        contenders[0].connect(clients).await?,
        contenders[1].connect(clients).await?,
    ];
    let mut totals = [Totals::default(); 2];
    for _ in 0..rounds {
        for (index, contender) in contenders.iter().enumerate() {
            totals[index] = totals[index].plus(contender.run_round(&mut connections[index]).await?);
        }
    }
    Ok(totals)
}

/// Prints one row. Each of `pairs` has the baseline's totals first.
fn print_row(clients: usize, pairs: &[[Totals; 2]]) {
    let [baseline, current] = [0, 1].map(|side| {
        pairs
            .iter()
            .map(|pair| pair[side])
            .fold(Totals::default(), Totals::plus)
    });
    let ratios = pairs
        .iter()
        .map(|[baseline, current]| current.rate() / baseline.rate());
    println!(
        "{clients:>7}  {:>14.0}  {:>6.0}  {:>16.0}  {:>6.0}  {:>5.3}  {:.2} to {:.2}",
        baseline.rate(),
        baseline.cpu_us_per_write(),
        current.rate(),
        current.cpu_us_per_write(),
        current.rate() / baseline.rate(),
        ratios.clone().fold(f64::INFINITY, f64::min),
        ratios.fold(0.0, f64::max),
    );
}
