//! Builds the plan of an action from the leader's current state, without changing the cluster.
//!
//! A plan's fingerprint leaves out what changes by itself and does not alter the action, such as task counts, the
//! time left in a pause, and the nodes that a simulation picks.

use std::fmt::Debug;

use shoal_client::api::simulate::TaskOutcome;
use shoal_client::api::{ClusterClient, DeployResult, OperatorRow, ServiceDetail, ServiceRow, SpecNames};
use shoal_client::exit::{self, Exit, ExitError};
use shoal_client::plan::interruption::Replacement;
use shoal_client::plan::{self, PlannedChange, from_deployment, interruption};
use shoal_client::restored_secrets::RestoredSecrets;
use shoal_client::view;
use shoal_client::view::stack::undoing_revision;
use shoal_proto::digest::Digest;
use shoal_proto::object::job::JobState;
use shoal_proto::object::service::{Service, ServiceSpec};
use shoal_proto::object::stack::StackRevision;
use shoal_proto::object::update::RolloutDirection;
use shoal_text::words::{count_of, short_digests, text_or_empty};

use super::call::{ActionCall, rollback_to, with_jobs_to};
use super::request::{ActionRequest, ActionTarget, Verb};
use super::{offer, rollback};
use crate::values::Values;

const SETTINGS_STAY: &str =
    "Container ports return with the revision. Replica counts and other settings stay as they are.";

/// A call with its predicted effects.
pub(super) struct ActionPlan {
    pub(super) call: ActionCall,
    /// The name of the service, stack or node.
    pub(super) name: String,
    /// Sentences that describe the result.
    pub(super) effects: Vec<String>,
    pub(super) warnings: Vec<String>,
    pub(super) changes: Vec<PlannedChange>,
    /// The tasks that a drain affects.
    pub(super) tasks: Vec<TaskOutcome>,
    /// The revision of a stack's rollback that leaves jobs as they are. The dialog then offers a plan that runs them.
    pub(super) skips_jobs_of: Option<u64>,
    /// The service as the plan has read it.
    pub(super) service: Option<ServiceDetail>,
    /// The state that must not change before the call.
    basis: Vec<String>,
}

/// Fails with [`Exit::StalePlan`] if the action does not apply to the object as it is now.
pub(super) async fn build(
    cluster: &mut ClusterClient,
    operator: &OperatorRow,
    request: &ActionRequest,
) -> anyhow::Result<ActionPlan> {
    let mut plan = match request.kind {
        ActionTarget::Service => plan_service(cluster, operator, request).await,
        ActionTarget::Stack => plan_stack(cluster, operator, request).await,
        ActionTarget::Node => plan_node(cluster, operator, request).await,
    }?;
    if cluster.is_paused() {
        let warning =
            "Scheduling is paused after a restore, so no task changes until `shoal cluster resume`.";
        plan.warnings.push(warning.to_owned());
    }
    Ok(plan)
}

async fn plan_service(
    cluster: &mut ClusterClient,
    operator: &OperatorRow,
    request: &ActionRequest,
) -> anyhow::Result<ActionPlan> {
    let detail = cluster.service(&request.name).await?;
    let (service, stack) = (&detail.row.service, &detail.row.stack);
    let calls = match (request.verb, request.to) {
        (Verb::RollBack, Some(number)) => offer::service_revision_calls(service, number),
        _ => offer::service_calls(service),
    };
    let mut plan = ActionPlan::select(request, &service.name, &calls)?;
    plan.call.check_rights(operator, stack)?;
    plan.depend_on_spec(service);
    match plan.call {
        ActionCall::Scale(current) => plan.scale(&detail, current, request.replicas.unwrap_or(current))?,
        ActionCall::Restart | ActionCall::RerunJob => {
            cluster
                .validate_service(&detail.forced_spec(), Some(service.name.as_str()))
                .await?;
            plan.restart(&detail);
        }
        ActionCall::RunScheduledJob => plan.run_job(&detail.row),
        ActionCall::ResumeRollout | ActionCall::ContinueRollout => plan.resume(&detail.row),
        ActionCall::RollBack(_) => {
            plan.call = ActionCall::RollBack(plan.revert(cluster, &detail, request.to).await?);
            plan.effects.push(SETTINGS_STAY.to_owned());
        }
        ActionCall::AbortRollout => {
            plan.revert(cluster, &detail, None).await?;
        }
        _ => {
            let filters = service.stack.map(|_| format!("stack={stack}"));
            let mut rows = cluster.services(filters.into_iter().collect()).await?;
            rows.retain(|row| service.switches_with(&row.service));
            plan.control_releases(cluster, &rows).await?;
        }
    }
    plan.service = Some(detail);
    Ok(plan)
}

async fn plan_stack(
    cluster: &mut ClusterClient,
    operator: &OperatorRow,
    request: &ActionRequest,
) -> anyhow::Result<ActionPlan> {
    let (stack, rows) = cluster.stack_with_services(&request.name).await?;
    let default_target = stack.default_rollback_target().map(|revision| revision.number);
    let calls = match (request.verb, request.to.or(default_target)) {
        (Verb::RollBack, Some(number)) => offer::revision_calls(&stack, number),
        _ => offer::stack_calls(&stack, &rows),
    };
    let mut plan = ActionPlan::select(request, &stack.name, &calls)?;
    plan.call.check_rights(operator, &stack.name)?;
    plan.depend_on((stack.id, stack.revisions.last().map(|newest| newest.number)));
    match plan.call {
        ActionCall::RollBackStack(to) => {
            let target = stack
                .revisions
                .iter()
                .find(|revision| Some(revision.number) == request.to.or(default_target));
            let failure = target.and_then(|revision| revision.outcome.as_ref()?.failure.as_ref());
            let dry_run = plan.choose_stack_rollback(cluster, to, request.runs_jobs).await?;
            let secrets = RestoredSecrets::in_stack(cluster, &stack.name, &dry_run).await?;
            plan.warnings.extend(secrets.into_messages());
            plan.roll_back_stack(dry_run);
            plan.warnings.extend(failure.map(|(service, reason)| {
                format!("This revision failed when it was deployed, in {service}: {reason}")
            }));
            if let Some(number) = undoing_revision(&stack, to) {
                plan.warnings.push(format!(
                    "Revision {to} was undone by the rollback in revision {number}. This brings it back."
                ));
            } else if let Some(target) = target {
                plan.warn_of_removed_versions(cluster, target, &rows).await?;
            }
        }
        ActionCall::RestartStack => {
            for row in &rows {
                let detail = cluster.service(&row.service.name).await?;
                plan.depend_on_spec(&detail.row.service);
                plan.restart(&detail);
            }
        }
        _ => plan.control_releases(cluster, &rows).await?,
    }
    Ok(plan)
}

async fn plan_node(
    cluster: &mut ClusterClient,
    operator: &OperatorRow,
    request: &ActionRequest,
) -> anyhow::Result<ActionPlan> {
    let name = &request.name;
    let node = cluster.node(name).await?;
    let mut plan = ActionPlan::select(request, name, &offer::node_calls(&node))?;
    plan.call.check_rights(operator, "")?;
    plan.depend_on((node.id, node.meta.version));
    if plan.call == ActionCall::Activate {
        plan.effects.push(format!(
            "{name} accepts tasks again, including pending ones and those of global services. Tasks that run on \
             other nodes stay there until `shoal rebalance` moves them."
        ));
        return Ok(plan);
    }
    let simulation = cluster.simulate(&[], std::slice::from_ref(name)).await?;
    plan.effects
        .push(format!("{name} gets no tasks until it is activated."));
    match simulation.unschedulable {
        0 => plan.effects.push(view::simulation::summary(&simulation)),
        _ => plan.warnings.push(view::simulation::summary(&simulation)),
    }
    for task in &simulation.tasks {
        plan.depend_on((&task.name, &task.result));
    }
    plan.warnings.extend(simulation.warnings);
    plan.tasks = simulation.tasks;
    Ok(plan)
}

impl ActionPlan {
    /// Starts the plan of the requested call, which must be one of `applicable`.
    fn select(request: &ActionRequest, name: &str, applicable: &[ActionCall]) -> anyhow::Result<Self> {
        let Some(call) = applicable.iter().find(|call| call.verb() == request.verb) else {
            let (label, kind) = (request.verb.label(), request.kind);
            let revision = request
                .to
                .map(|to| format!(" to revision {to}"))
                .unwrap_or_default();
            let message = format!(
                "\"{label}{revision}\" does not apply to {kind} {name} now: its page shows the actions that do"
            );
            return Err(ExitError::with(Exit::StalePlan, message));
        };
        Ok(Self {
            call: *call,
            name: name.to_owned(),
            effects: Vec::new(),
            warnings: Vec::new(),
            changes: Vec::new(),
            tasks: Vec::new(),
            skips_jobs_of: None,
            service: None,
            basis: Vec::new(),
        })
    }

    pub(super) fn fingerprint(&self) -> String {
        Digest::of(format!("{:?}", (self.call, &self.basis)).as_bytes()).to_string()
    }

    fn depend_on(&mut self, state: impl Debug) {
        self.basis.push(format!("{state:?}"));
    }

    fn depend_on_spec(&mut self, service: &Service) {
        self.depend_on((service.id, service.revision, &service.settings));
        // A plan stays spent even if its change is undone.
        self.depend_on(&service.settings_changed_at);
    }

    /// Adds the difference between a service's current spec and `after`.
    fn diff(&mut self, detail: &ServiceDetail, after: ServiceSpec, names: SpecNames, reverts_release: bool) {
        let mut dry_run = plan::update_of(detail, after, names, reverts_release);
        // Neither a scale nor a rollback starts a release.
        for change in &mut dry_run.changes {
            change.starts_release = false;
        }
        self.add_changes(dry_run);
    }

    fn add_changes(&mut self, mut dry_run: DeployResult) {
        let changes = dry_run.changes.iter_mut();
        Values::Hidden.apply(changes.flat_map(|change| change.before.iter_mut().chain(&mut change.after)));
        self.changes.extend(from_deployment(&dry_run));
    }

    fn scale(&mut self, detail: &ServiceDetail, current: u64, count: u64) -> anyhow::Result<()> {
        let (name, mut after) = (&detail.row.service.name, detail.spec());
        let mode = after.settings.mode.scaled(count).filter(|_| count != current);
        after.settings.mode = mode.ok_or_else(|| {
            let replicas = count_of(count, "replica");
            ExitError::with(
                Exit::StalePlan,
                format!("service {name} already has {replicas}: enter another number"),
            )
        })?;
        self.call = ActionCall::Scale(count);
        let tasks = count_of(count.abs_diff(current), "task");
        let verb = if count > current { "Starts" } else { "Stops" };
        self.effects.push(format!("{verb} {tasks} of {name}."));
        if count == 0 {
            self.warnings
                .push(format!("{name} will be unavailable until it is scaled up again."));
        }
        self.diff(detail, after, SpecNames::default(), false);
        Ok(())
    }

    fn restart(&mut self, detail: &ServiceDetail) {
        let row = &detail.row;
        let Service { name, settings, .. } = &row.service;
        if settings.schedule.is_some() {
            self.effects
                .push(format!("{name} keeps its schedule, and does not run now."));
        } else if settings.mode.is_job() {
            self.run_job(row);
        } else {
            let spec = detail.spec();
            let replacement = Replacement::of(detail, &spec, RolloutDirection::Update);
            self.effects.push(describe_replacement(row, &replacement.order()));
            self.warnings
                .extend(replacement.warning(row.desired).filter(|_| row.running > 0));
            if offer::is_updating(&row.service) {
                self.warnings.push(format!(
                    "{name} has an unfinished update. The restart gives every task the new version."
                ));
            }
        }
    }

    fn resume(&mut self, row: &ServiceRow) {
        let (name, Some(rollout)) = (&row.service.name, &row.service.rollout) else {
            return;
        };
        // A later pause needs a new plan.
        self.depend_on((rollout.ended_at, rollout.resumed_at, rollout.approval));
        let kind = match rollout.direction {
            RolloutDirection::Update => "update",
            RolloutDirection::Rollback => "rollback",
        };
        self.effects.push(format!(
            "The {kind} of {name} continues with the image {}.",
            short_digests(&row.image)
        ));
        if self.call == ActionCall::ContinueRollout {
            self.warnings.push(format!(
                "Failures paused the {kind}, and more tasks may fail with this version: {}",
                text_or_empty(rollout.reason.as_ref())
            ));
        }
    }

    fn run_job(&mut self, row: &ServiceRow) {
        let Service {
            name, job, live_set, ..
        } = &row.service;
        // Each run of a scheduled job has its own replica set.
        self.depend_on(live_set);
        self.effects.push(format!(
            "Starts a run of {name} with the image {}.",
            short_digests(&row.image)
        ));
        if job.as_ref().is_some_and(|job| job.state == JobState::Running) {
            self.warnings.push(format!(
                "{name} is still running. The new run stops the current one."
            ));
        }
    }

    /// Adds a service's return to revision `to`, or to the one that the manager selects. Returns its number.
    async fn revert(
        &mut self,
        cluster: &mut ClusterClient,
        detail: &ServiceDetail,
        to: Option<u64>,
    ) -> anyhow::Result<u64> {
        let (row, service) = (&detail.row, &detail.row.service);
        let name = &service.name;
        let revisions = cluster.revisions(name).await?;
        let target = rollback::service_target(detail, &revisions, self.call, to)?;
        let after = ServiceSpec {
            template: (*target.template).clone(),
            ..detail.spec()
        };
        let secrets = RestoredSecrets::in_service(cluster, detail, &after.template).await?;
        self.warnings.extend(secrets.into_messages());
        let reverts_release = service.old_set_revision() == Some(target.id) && !row.lacks_standby;
        self.depend_on((target.id, reverts_release, service.unpromoted_release().is_some()));
        let (from, to) = (detail.revision.number, target.number);
        self.effects
            .push(format!("{name} returns from revision {from} to revision {to}."));
        if self.call.verb() == Verb::RollBack && rollback::is_same_version(target, &detail.revision) {
            self.warnings.push(format!(
                "Only a restart separates revision {to} from revision {from}. The service's page lists all revisions."
            ));
        }
        if rollback::brings_back(service, &revisions, target.id) {
            self.warnings.push(format!(
                "Revision {to} is the version that the last rollback removed. This brings it back."
            ));
        }
        if service.settings.mode.is_job() && service.settings.schedule.is_none() {
            self.warnings.push(format!("{name} is a job, so it runs again."));
        } else if !reverts_release && row.running > 0 {
            self.warnings.extend(interruption::for_change(
                detail,
                &after,
                RolloutDirection::Rollback,
            ));
        }
        self.diff(detail, after, cluster.spec_names().await?, reverts_release);
        Ok(to)
    }

    /// Returns the dry run of a stack's rollback. It includes the jobs on request, or if nothing else would change.
    async fn choose_stack_rollback(
        &mut self,
        cluster: &mut ClusterClient,
        to: u64,
        runs_jobs: bool,
    ) -> anyhow::Result<DeployResult> {
        let with_jobs = cluster.rollback_stack(&self.name, with_jobs_to(to), true).await;
        if !runs_jobs {
            let changed = |dry_run: &DeployResult| {
                dry_run
                    .changes
                    .iter()
                    .filter(|change| change.action != "unchanged")
                    .count()
            };
            match cluster.rollback_stack(&self.name, rollback_to(to), true).await {
                Ok(plain) => {
                    self.skips_jobs_of = with_jobs
                        .is_ok_and(|all| changed(&all) > changed(&plain))
                        .then_some(to);
                    return Ok(plain);
                }
                Err(error) if with_jobs.is_err() || exit::from_error(&error) == Exit::NoManager => {
                    return Err(error);
                }
                Err(_) => {}
            }
        }
        self.call = ActionCall::RollBackStackAndJobs(to);
        self.warnings
            .push("The earlier version of each changed job runs again.".to_owned());
        with_jobs
    }

    /// Warns of each service to which `target` returns the version that its own last rollback removed.
    async fn warn_of_removed_versions(
        &mut self,
        cluster: &mut ClusterClient,
        target: &StackRevision,
        rows: &[ServiceRow],
    ) -> anyhow::Result<()> {
        let skips_jobs = matches!(self.call, ActionCall::RollBackStack(_));
        for service in rows.iter().map(|row| &row.service) {
            let is_skipped =
                skips_jobs && service.settings.mode.is_job() && service.settings.schedule.is_none();
            if !is_skipped
                && rollback::removed_revision(service).is_some()
                && let Some(id) = target.services.get(&service.id)
                && rollback::brings_back(service, &cluster.revisions(&service.name).await?, *id)
            {
                self.warnings.push(format!(
                    "This brings back the version of {} that its last rollback removed.",
                    service.name
                ));
            }
        }
        Ok(())
    }

    fn roll_back_stack(&mut self, dry_run: DeployResult) {
        for change in dry_run
            .changes
            .iter()
            .filter(|change| change.action != "unchanged")
        {
            self.depend_on((
                &change.name,
                &change.before,
                &change.after,
                change.reverts_release,
            ));
        }
        self.effects.push(SETTINGS_STAY.to_owned());
        self.warnings.extend(interruption::in_plan(&dry_run));
        self.warnings.extend_from_slice(&dry_run.warnings);
        self.add_changes(dry_run);
    }

    /// Adds the promotion or the abort of the releases among `rows`.
    async fn control_releases(
        &mut self,
        cluster: &mut ClusterClient,
        rows: &[ServiceRow],
    ) -> anyhow::Result<()> {
        let services = rows.iter().map(|row| &row.service);
        let releasing: Vec<&Service> = services
            .clone()
            .filter(|service| offer::is_releasing(service))
            .collect();
        for service in services.filter(|service| releasing.iter().any(|other| other.switches_with(service))) {
            self.depend_on_spec(service);
            if self.call.verb() == Verb::Abort {
                let detail = cluster.service(&service.name).await?;
                self.revert(cluster, &detail, None).await?;
            } else {
                self.promote(service);
            }
        }
        Ok(())
    }

    fn promote(&mut self, service: &Service) {
        let (name, Some(release)) = (&service.name, service.unpromoted_release()) else {
            return;
        };
        if !offer::can_promote(service) {
            self.warnings.push(format!(
                "The new tasks of {name} are still starting, so it is not promoted."
            ));
            return;
        }
        self.depend_on((
            release.step,
            service.rollout.as_ref().map(|rollout| rollout.approval),
        ));
        let next = match release.policy.steps.get(release.step as usize + 1) {
            Some(step) => format!("{}% of connections", step.weight),
            None => "all connections, and take the place of the old ones".to_owned(),
        };
        self.effects.push(format!(
            "{name}: {release}. Once the monitor period and any check have passed, the new tasks get {next}."
        ));
    }
}

fn describe_replacement(row: &ServiceRow, order: &str) -> String {
    let policy = &row.service.settings.update;
    let pace = match policy.replaces_at_once(|| row.desired) {
        _ if row.desired <= 1 => String::new(),
        true => ", all at once".to_owned(),
        false => format!(", {} at a time", policy.parallelism),
    };
    let tasks = count_of(row.desired, "task");
    format!("Replaces {tasks} of {}{pace}, {order}.", row.service.name)
}
