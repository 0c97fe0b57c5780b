//! `shoal stack restart`, `stop` and `start`. A restart replaces the tasks according to each service's update
//! policy. A stop ends them, and a start restores the replica counts.

use anyhow::{bail, ensure};
use clap::Args;
use shoal_client::api::{ServiceRow, StackRunState};
use shoal_client::exit::Exit;
use shoal_client::restart::{IdleService, check_has_tasks, check_not_paused};
use shoal_client::session::Session;
use shoal_proto::object::service::Service;
use shoal_terminal::render::output::Format;
use shoal_terminal::wait::{self, Goal, WaitArgs};

use super::deploy::print_result;
use super::history::goals;
use super::replicas;

use crate::command::service::name::StackServices;
use crate::command::warn;

/// The services that `stack restart`, `stack stop` or `stack start` changes, and how the command waits.
#[derive(Debug, Args)]
pub struct StackSelection {
    #[command(flatten)]
    pub(crate) wait: WaitArgs,
    /// Stack name
    pub(crate) stack: String,
    /// Only these services of the stack, such as web or shop_web
    pub(crate) services: Vec<String>,
}

impl StackSelection {
    /// Returns the selection with the full name of each service.
    fn resolve(&self, known: &StackServices) -> anyhow::Result<Self> {
        let services = self.services.iter().map(|reference| known.resolve(reference));
        Ok(Self {
            wait: self.wait,
            stack: self.stack.clone(),
            services: services.collect::<anyhow::Result<_>>()?,
        })
    }

    /// Returns the services of a resolved selection among the stack's `rows`.
    fn select<'r>(&self, rows: &'r [ServiceRow]) -> Vec<&'r Service> {
        let selected = rows
            .iter()
            .filter(|row| self.services.is_empty() || self.services.contains(&row.service.name));
        selected.map(|row| &row.service).collect()
    }

    /// Handles the selected services that `ensure_runs` rejects, because the command would start no task of them. Fails
    /// if one was named, and otherwise warns. Returns their number.
    fn count_idle(
        &self,
        rows: &[ServiceRow],
        skips_schedules: bool,
        ensure_runs: impl Fn(&Service) -> Result<(), IdleService>,
    ) -> anyhow::Result<usize> {
        let mut selected = self.select(rows);
        selected.retain(|service| service.settings.schedule.is_none() || !skips_schedules);
        let errors = selected
            .into_iter()
            .filter_map(|service| ensure_runs(service).err());
        let problems = Vec::from_iter(errors.map(|error| error.to_string()));
        if let Some(problem) = problems.first().filter(|_| !self.services.is_empty()) {
            bail!("{problem}");
        }
        warn(&problems);
        Ok(problems.len())
    }

    /// Returns the selected services, and those that `depends_on` restarts with them.
    fn restarted<'r>(&self, rows: &'r [ServiceRow]) -> Vec<&'r Service> {
        let mut restarted = self.select(rows);
        loop {
            let is_restarted = |name: &str| {
                restarted
                    .iter()
                    .any(|other| other.name.eq_ignore_ascii_case(name))
            };
            let dependent = rows.iter().map(|row| &row.service).find(|service| {
                let mut dependencies = service.settings.depends_on.iter();
                !is_restarted(&service.name)
                    && dependencies.any(|dependency| dependency.restart && is_restarted(&dependency.service))
            });
            match dependent {
                Some(service) => restarted.push(service),
                None => return restarted,
            }
        }
    }
}

pub(crate) async fn restart(session: &Session, selection: StackSelection) -> anyhow::Result<Exit> {
    let check = |selection: &StackSelection, rows: &[ServiceRow]| {
        let stack = &selection.stack;
        let idle = selection.count_idle(rows, selection.services.is_empty(), |service| {
            check_has_tasks(stack, service)
        })?;
        ensure!(
            idle < rows.len().max(1),
            "stack {stack} has no tasks to restart: start it with `shoal stack start {stack}`"
        );
        Ok(selection
            .restarted(rows)
            .into_iter()
            .try_for_each(check_not_paused)?)
    };
    run(session, &selection, None, check).await
}

pub(super) async fn stop(session: &Session, selection: StackSelection) -> anyhow::Result<Exit> {
    let check = |selection: &StackSelection, rows: &[ServiceRow]| {
        let is_plain_job = |service: &&Service| service.settings.mode.is_job() && service.runs.is_none();
        let job = selection.select(rows).into_iter().find(is_plain_job);
        if let Some(Service { name, .. }) = job.filter(|_| !selection.services.is_empty()) {
            bail!("{name} is a job, so it cannot be stopped: remove it with `shoal service rm {name}`");
        }
        Ok(())
    };
    run(session, &selection, Some(StackRunState::Stopped), check).await
}

pub(super) async fn start(session: &Session, selection: StackSelection) -> anyhow::Result<Exit> {
    // Only a stop saves the count that a start restores.
    let ensure_runs = |service: &Service| match service.stopped_replicas {
        Some(_) => Ok(()),
        None => check_has_tasks(&selection.stack, service),
    };
    let check = |selection: &StackSelection, rows: &[ServiceRow]| {
        selection.count_idle(rows, true, ensure_runs).map(drop)
    };
    run(session, &selection, Some(StackRunState::Started), check).await
}

/// Stops or starts the services, or restarts them if `state` is `None`. `check` first receives the resolved selection
/// and the stack's services.
async fn run(
    session: &Session,
    selection: &StackSelection,
    state: Option<StackRunState>,
    check: impl FnOnce(&StackSelection, &[ServiceRow]) -> anyhow::Result<()>,
) -> anyhow::Result<Exit> {
    let StackSelection { wait, stack, .. } = selection;
    let change = async {
        let mut cluster = session.cluster().await?;
        // The argument may be an id, but services are listed by their stack's name.
        let name = cluster.stack(stack).await?.name;
        let result = replicas::track_changes(&mut cluster, &name, async |cluster, before| {
            let known = StackServices::new(&name, before);
            let resolved = selection.resolve(&known)?;
            check(&resolved, before)?;
            let services = resolved.services;
            match state {
                Some(state) => cluster.set_stack_run_state(stack, services, state).await,
                None => cluster.restart_stack(stack, services).await,
            }
        });
        let result = result.await?;
        warn(&result.warnings);
        if state.is_none() && wait.quiet && wait.format == Format::Table {
            // The same lines as those of `service restart`.
            for change in &result.changes {
                wait.print_accepted(&format!("{}\n", change.name));
            }
        } else {
            print_result(stack, &result, wait.format);
        }
        let mut goals = goals(&result);
        if matches!(state, Some(StackRunState::Stopped)) {
            goals.values_mut().for_each(|goal| *goal = Goal::Stopped);
        }
        wait::all(&mut cluster, goals, *wait).await
    };
    wait.run(change).await
}
