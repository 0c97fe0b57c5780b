//! `shoal cluster create`: turns hosts into a cluster over SSH, and saves a context for its first admin.
//!
//! A repeated run must recognise its own cluster, and must never adopt another. Once the context exists, it names the
//! cluster. Until then, a marker on this workstation names the machine on which the cluster is being created.

use std::net::SocketAddr;

use anyhow::{Context as _, bail};
use clap::Args;
use shoal_client::api::{CREDENTIAL_VARIABLE, ClusterClient, ClusterStatus, ConnectTarget, Freshness};
use shoal_client::context::ContextStore;
use shoal_client::exit::{Exit, usage_error};
use shoal_client::session::Session;
use shoal_client::ssh::{Destination, SshTunnel};
use shoal_hosts::setup::{self, Host, HostProgress, ManagerChoice, PlanOptions, PlannedHost, Problems};
use shoal_identity::{DEFAULT_PORT, IdentityDir};
use shoal_proto::object::operator::validate_name;
use shoal_terminal::render::output::{print_line, write_stdout};
use shoal_text::words::count_of;
use tokio::time::Instant;

use super::local::RangeArgs;
use crate::command::context::{self, user_name};
use crate::command::hosts::{self, HostsArgs};
use crate::command::warn;

pub(super) const HELP: &str = "Logs in with the system's ssh, as root or as a user with sudo, and checks every host before it \
    changes any. It then installs Shoal and a missing Docker Engine, joins the hosts, and makes a new context the current \
    one. A second run changes nothing, and an interrupted run can be repeated.\n\n\
    Examples:\n  shoal cluster create root@a.example root@b.example root@c.example\n  \
    shoal cluster create --name prod --advertise eth1 --package shoal.tar.gz web1 web2 web3\n  \
    shoal cluster create ann@a.example:2222=10.0.0.11";

const MANAGERS_DEFAULT: usize = 3;

/// Arguments of `cluster create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    #[command(flatten)]
    hosts: HostsArgs,
    /// Name of the new context [default: the first host's name]
    #[arg(long)]
    name: Option<String>,
    /// Name of the first operator, who gets the admin role [default: your user name, or admin for root]
    #[arg(long, value_name = "NAME", value_parser = validate_name)]
    admin: Option<String>,
    /// How many of the first hosts become managers [default: 3, or 1 with fewer hosts]
    #[arg(long, value_name = "COUNT", value_parser = ["1", "3", "5", "7"])]
    managers: Option<String>,
    /// Let the context connect to port 4600 of the cluster addresses, instead of through SSH
    #[arg(long)]
    direct: bool,
    #[command(flatten)]
    ranges: RangeArgs,
}

/// The context that the command creates, or that an earlier run has created.
struct NewContext {
    store: ContextStore,
    name: String,
    folder: IdentityDir,
    /// The cluster of an existing context.
    cluster: Option<String>,
}

pub(super) async fn run(session: &Session, args: CreateArgs) -> anyhow::Result<Exit> {
    let start = Instant::now();
    let (packages, managers) = (args.hosts.packages()?, args.manager_count()?);
    let address_rule = args.hosts.address_rule()?;
    let context = NewContext::named(args.context_name(session))?;

    let (progress, mut problems) = (HostProgress::default(), Problems::default());
    let surveyed = setup::survey(&args.hosts.hosts, &progress, &mut problems).await;
    let first = surveyed
        .first()
        .filter(|host| host.argument.destination == args.hosts.hosts[0].destination);
    let cluster = context.own_cluster(first)?;
    let tunnelled = first.filter(|first| context.cluster.is_none() && !args.direct && !first.is_attended);
    let tunnelled = tunnelled.map(|first| first.argument.destination.clone());
    // An earlier run may have created the first manager.
    let created = first.filter(|_| cluster.is_some());
    let manager_addresses =
        Vec::from_iter(created.and_then(|first| first.cluster_address(address_rule).ok()));
    let options = PlanOptions {
        packages: &packages,
        cluster: cluster.as_deref(),
        managers: ManagerChoice::UpTo(managers),
        address_rule,
        manager_addresses,
        node_addresses: Vec::new(),
        has_direct_clients: args.direct,
    };
    let (planned, forwarding) = tokio::join!(
        setup::plan_joins(surveyed, &options, &mut problems),
        check_forwarding(tunnelled)
    );
    problems.keep(&args.hosts.hosts[0].destination.to_string(), forwarding);
    problems.end_checks()?;
    write_stdout(&setup::render_plan(&planned, context.cluster.is_none()));
    if args.hosts.dry_run {
        return Ok(Exit::Success);
    }

    args.hosts
        .open_firewalls(&planned, &options.manager_addresses)
        .await?;
    hosts::install(&planned).await?;
    let joining = match context.cluster {
        Some(_) => &planned[..],
        None => {
            let created = context.create_cluster(&planned[0], &args).await;
            created.with_context(|| {
                format!(
                    "the setup of {} is incomplete; after a fix, the same command continues it",
                    planned[0].host.label
                )
            })?;
            &planned[1..]
        }
    };
    let target = ConnectTarget::find_in(&context.store, None, Some(&context.name))?;
    let mut cluster = ClusterClient::connect(target, Freshness::Linearizable).await?;
    hosts::join(&cluster, joining).await?;
    hosts::finish(&mut cluster, &planned).await?;
    context.store.set_current(&context.name)?;
    progress.clear();

    let status = cluster.status().await?;
    warn(&status.warnings);
    let has_changed = context.cluster.is_none() || planned.iter().any(|planned| planned.plan.join.is_some());
    print_line(format!(
        "{}; context {} is current. Next: {} stack deploy -c compose.yaml NAME",
        summary(&status, has_changed.then_some(start)),
        context.name,
        context.command(session)
    ));
    Ok(Exit::Success)
}

/// Checks the SSH server through which the context will connect, if there is one. That takes a login of its own.
async fn check_forwarding(server: Option<Destination>) -> anyhow::Result<()> {
    let Some(server) = server else {
        return Ok(());
    };
    SshTunnel::to_host(server)
        .check_forwarding()
        .await
        .map_err(|error| anyhow::anyhow!("{error}, or pass --direct"))
}

/// Describes the result. `changed_since` is the command's start, unless it has changed nothing.
fn summary(status: &ClusterStatus, changed_since: Option<Instant>) -> String {
    let nodes = count_of(status.nodes.1, "node");
    let managers = count_of(status.managers.len() as u64, "manager");
    match changed_since {
        Some(start) => format!("{nodes} with {managers} ready in {}", hosts::elapsed(start)),
        None => format!("nothing to change in the cluster of {nodes} with {managers}"),
    }
}

impl CreateArgs {
    fn manager_count(&self) -> anyhow::Result<usize> {
        let (wanted, hosts) = (
            self.managers.as_deref().map(str::parse).transpose()?,
            self.hosts.hosts.len(),
        );
        match wanted {
            Some(wanted) if wanted > hosts => Err(usage_error(format!(
                "--managers {wanted} needs at least {wanted} hosts"
            ))),
            _ => Ok(wanted.unwrap_or(MANAGERS_DEFAULT)),
        }
    }

    fn context_name(&self, session: &Session) -> String {
        let given = self.name.clone().or_else(|| session.context.clone());
        given.unwrap_or_else(|| self.hosts.hosts[0].destination.host.replace(':', "-"))
    }

    fn admin_name(&self) -> String {
        // `root` names nobody in the audit log.
        let own_name = || validate_name(&user_name()).ok().filter(|name| name != "root");
        self.admin
            .clone()
            .or_else(own_name)
            .unwrap_or_else(|| "admin".to_owned())
    }
}

impl NewContext {
    fn named(name: String) -> anyhow::Result<Self> {
        let store = ContextStore::for_current_user()?;
        let folder = store
            .folder(&name)
            .map_err(|error| usage_error(format!("{error}; choose one with --name")))?;
        let cluster = folder
            .membership(None)?
            .map(|membership| membership.cluster.to_string());
        Ok(Self {
            store,
            name,
            folder,
            cluster,
        })
    }

    /// Returns the cluster that an earlier run has begun. `first` is the first host, unless it is unreachable.
    fn own_cluster(&self, first: Option<&Host<'_>>) -> anyhow::Result<Option<String>> {
        let Some(first) = first else {
            return Ok(self.cluster.clone());
        };
        let found = first
            .facts
            .membership
            .as_ref()
            .map(|membership| membership.cluster.clone());
        match &self.cluster {
            None => Ok(found.filter(|_| {
                self.store.pending_machine(&self.name).as_ref() == Some(&first.facts.machine_id)
            })),
            Some(_) if self.cluster == found => Ok(found),
            Some(_) => bail!(
                "context {0} is for a cluster to which {1} does not belong: choose another name with --name, add the host with \
                 `shoal node add`, or remove the context with `shoal context rm {0}`",
                self.name,
                first.label
            ),
        }
    }

    /// Creates the cluster on its first host, adds the admin, and saves this context.
    async fn create_cluster(
        &self,
        PlannedHost { host, plan }: &PlannedHost<'_>,
        args: &CreateArgs,
    ) -> anyhow::Result<()> {
        self.store
            .set_pending_machine(&self.name, Some(&host.facts.machine_id))?;
        if let Some(address) = plan.join {
            host.init(address, &args.ranges.to_options()).await?;
        }
        let admin = args.admin_name();
        host.step(&format!("adding the admin {admin}"));
        let token = host.admin_token(&admin).await?;
        let manager = match args.direct {
            true => {
                SocketAddr::new(host.cluster_address(args.hosts.address_rule()?)?, DEFAULT_PORT).to_string()
            }
            false => host.argument.destination.url(),
        };
        context::save(&self.folder, &token, vec![manager]).await?;
        self.store.set_pending_machine(&self.name, None)
    }

    /// Returns the start of a command for this context, which the environment may hide.
    fn command(&self, session: &Session) -> String {
        let is_hidden = self.store.current().as_ref() != Some(&self.name)
            || std::env::var_os(CREDENTIAL_VARIABLE).is_some();
        let unset_host = if session.host.is_some() {
            "env -u SHOAL_HOST "
        } else {
            ""
        };
        match is_hidden {
            true => format!("{unset_host}shoal --context {}", self.name),
            false => format!("{unset_host}shoal"),
        }
    }
}
