//! The write behind each action: its RPC, the rights that it needs, and the command that makes the same call.

use anyhow::Context as _;
use shoal_client::api::{
    ClusterClient, NodeUpdate, OperatorRow, ReleaseTarget, RollbackOptions, ServiceDetail,
};
use shoal_client::exit::{Exit, ExitError};
use shoal_proto::object::job::JobAction;
use shoal_proto::object::operator::{OperatorRole, Rights};
use shoal_proto::object::release::ReleaseAction;
use shoal_proto::object::update::RolloutAction;

use super::request::Verb;
use crate::access::control_rule;

/// A write to one service, stack or node. The number of a rollback is its revision, or zero until a plan has
/// selected one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ActionCall {
    Scale(u64),
    Restart,
    RollBack(u64),
    Promote,
    AbortRelease,
    AbortRollout,
    ResumeRollout,
    /// Resumes a rollout that failures have paused, and discards those failures.
    ContinueRollout,
    RunScheduledJob,
    /// Runs a job without a schedule again.
    RerunJob,
    RestartStack,
    RollBackStack(u64),
    /// Also runs the earlier versions of the stack's jobs.
    RollBackStackAndJobs(u64),
    PromoteStack,
    AbortStack,
    Drain,
    Activate,
}

impl ActionCall {
    pub(super) const fn verb(self) -> Verb {
        match self {
            Self::Scale(_) => Verb::Scale,
            Self::Restart | Self::RestartStack => Verb::Restart,
            Self::RollBack(_) | Self::RollBackStack(_) | Self::RollBackStackAndJobs(_) => Verb::RollBack,
            Self::ResumeRollout | Self::ContinueRollout => Verb::Resume,
            Self::Promote | Self::PromoteStack => Verb::Promote,
            Self::AbortRelease | Self::AbortRollout | Self::AbortStack => Verb::Abort,
            Self::RunScheduledJob | Self::RerunJob => Verb::Run,
            Self::Drain => Verb::Drain,
            Self::Activate => Verb::Activate,
        }
    }

    pub(super) fn title(self, name: &str) -> String {
        match self {
            Self::Scale(count) => format!("Scale {name} to {count}"),
            Self::RollBack(to) | Self::RollBackStack(to) => format!("Roll back {name} to revision {to}"),
            Self::RollBackStackAndJobs(to) => format!("Roll back {name} to revision {to}, and run its jobs"),
            Self::RunScheduledJob | Self::RerunJob => format!("Run {name} now"),
            _ => format!("{} {name}", self.verb().label()),
        }
    }

    /// Returns the method of the `Control` service that [`Self::send`] writes with.
    pub(super) const fn method(self) -> &'static str {
        match self {
            Self::Scale(_) => "ScaleServices",
            Self::Restart | Self::RerunJob => "UpdateService",
            Self::RollBack(_) => "RollbackService",
            Self::Promote | Self::AbortRelease => "ControlServiceRelease",
            Self::AbortRollout | Self::ResumeRollout | Self::ContinueRollout => "SteerService",
            Self::RunScheduledJob => "SteerJob",
            Self::RestartStack => "RestartStack",
            Self::RollBackStack(_) | Self::RollBackStackAndJobs(_) => "RollbackStack",
            Self::PromoteStack | Self::AbortStack => "ControlStackRelease",
            Self::Drain | Self::Activate => "UpdateNode",
        }
    }

    /// Predicts the manager's authorization from its call table. `stack` is empty for an object outside any stack.
    pub(super) fn check_rights(self, operator: &OperatorRow, stack: &str) -> anyhow::Result<()> {
        let method = self.method();
        let rule = control_rule(method).with_context(|| format!("{method} has no access rule"))?;
        let rights = Rights {
            stacks: operator.stacks.iter().cloned().collect(),
            ..Rights::for_role(operator.role.parse().unwrap_or(OperatorRole::Viewer))
        };
        let problem = if rights.role < rule.role {
            format!("needs the {} role, and you are a {}", rule.role, operator.role)
        } else if !rights.manages((!stack.is_empty()).then_some(stack)) {
            format!("is allowed only in your stacks ({})", operator.stacks.join(", "))
        } else {
            return Ok(());
        };
        Err(ExitError::with(
            Exit::Denied,
            format!("{} {problem}: ask an admin", rule.action),
        ))
    }

    /// Returns the equivalent command, quoted for a POSIX shell. `target_flags` select the cluster.
    pub(super) fn command(self, target_flags: &[String], name: &str) -> String {
        let separator = if name.starts_with('-') { "-- " } else { "" };
        let name = format!("{separator}{}", shell_words::quote(name));
        let arguments = match self {
            Self::Scale(count) => format!("service scale {name}={count}"),
            Self::Restart => format!("service restart {name}"),
            Self::RerunJob => format!("service update --force {name}"),
            Self::RollBack(to) => format!("service rollback --to {to} {name}"),
            Self::Promote => format!("service promote {name}"),
            Self::AbortRelease => format!("service abort {name}"),
            Self::AbortRollout => format!("service update --abort {name}"),
            Self::ResumeRollout => format!("service update --resume {name}"),
            Self::ContinueRollout => format!("service update --continue {name}"),
            Self::RunScheduledJob => format!("job run {name}"),
            Self::RestartStack => format!("stack restart {name}"),
            Self::RollBackStack(to) => format!("stack rollback --to {to} {name}"),
            Self::RollBackStackAndJobs(to) => format!("stack rollback --run-jobs --to {to} {name}"),
            Self::PromoteStack => format!("stack promote {name}"),
            Self::AbortStack => format!("stack abort {name}"),
            Self::Drain => format!("node update --availability drain {name}"),
            Self::Activate => format!("node update --availability active {name}"),
        };
        let program = std::iter::once("shoal").chain(target_flags.iter().map(String::as_str));
        format!("{} {arguments}", shell_words::join(program))
    }

    /// Makes the call, and returns the manager's warnings. A restart is rejected if the service differs from `planned`.
    pub(super) async fn send(
        self,
        cluster: &mut ClusterClient,
        name: &str,
        planned: Option<&ServiceDetail>,
    ) -> anyhow::Result<Vec<String>> {
        let availability = |availability: &str| NodeUpdate {
            availability: availability.to_owned(),
            ..NodeUpdate::default()
        };
        let (service, stack) = (ReleaseTarget::Service(name), ReleaseTarget::Stack(name));
        let mut release = async |target, action| {
            cluster
                .control_release(target, action)
                .await
                .map(|response| response.warnings)
        };
        Ok(match self {
            Self::Promote => release(service, ReleaseAction::Promote).await?,
            Self::PromoteStack => release(stack, ReleaseAction::Promote).await?,
            Self::AbortRelease => release(service, ReleaseAction::Abort).await?,
            Self::AbortStack => release(stack, ReleaseAction::Abort).await?,
            Self::Scale(count) => cluster.scale(&[(name.to_owned(), count)]).await?.warnings,
            Self::Restart | Self::RerunJob => {
                let detail = planned.context("the plan has no service")?;
                let spec = detail.forced_spec();
                cluster.update_service(detail, &spec, None).await?.warnings
            }
            Self::RollBack(to) => cluster.rollback_service(name, rollback_to(to)).await?.warnings,
            Self::AbortRollout => steer(cluster, name, RolloutAction::Abort).await?,
            Self::ResumeRollout => steer(cluster, name, RolloutAction::Resume).await?,
            Self::ContinueRollout => steer(cluster, name, RolloutAction::Continue).await?,
            Self::RunScheduledJob => {
                cluster.steer_job(name, JobAction::Run).await?;
                Vec::new()
            }
            Self::RestartStack => cluster.restart_stack(name, Vec::new()).await?.warnings,
            Self::RollBackStack(to) => {
                cluster
                    .rollback_stack(name, rollback_to(to), false)
                    .await?
                    .warnings
            }
            Self::RollBackStackAndJobs(to) => {
                cluster
                    .rollback_stack(name, with_jobs_to(to), false)
                    .await?
                    .warnings
            }
            Self::Drain => cluster.update_node(name, availability("drain")).await?.warnings,
            Self::Activate => cluster.update_node(name, availability("active")).await?.warnings,
        })
    }
}

async fn steer(
    cluster: &mut ClusterClient,
    name: &str,
    action: RolloutAction,
) -> anyhow::Result<Vec<String>> {
    Ok(cluster.control_rollout(name, action).await?.warnings)
}

pub(super) const fn rollback_to(to_revision: u64) -> RollbackOptions {
    RollbackOptions {
        to_revision,
        settings: false,
        run_jobs: false,
    }
}

pub(super) const fn with_jobs_to(to_revision: u64) -> RollbackOptions {
    RollbackOptions {
        run_jobs: true,
        ..rollback_to(to_revision)
    }
}
