//! The dashboard's actions: scale, restart, roll back, resume, promote, abort, drain, activate and run a job.
//!
//! ```text
//! button ─► plan: read the object ─► dialog: effects, command, fingerprint
//! Confirm ─► run: plan again ─► same fingerprint? ─► the call that the command makes
//! ```
//!
//! The fingerprint is a digest of the state that the plan depends on, so the dashboard stores no plans. Every
//! action changes that state, which makes a second confirmation of one plan stale. A call that conflicts with another
//! write is planned again, so it is repeated only while the fingerprint holds.

mod call;
mod offer;
mod preview;
mod request;
mod rollback;

use std::time::Duration;

use askama::Template;
use tokio::sync::Mutex;
use tokio::time::timeout;

pub(super) use self::offer::{
    ActionButtons, for_node, for_service, for_service_revision, for_stack, for_stack_revision,
};
pub(super) use self::rollback::removed_revision;
use shoal_client::api::{ClusterClient, ConflictRetry, OperatorRow};
use shoal_client::exit::{self, Exit, ExitError};

use self::preview::ActionPlan;
use self::request::ActionRequest;
use super::model::LiveCluster;
use super::prose::{Prose, TargetFlags};

/// Longer than the client's retries, whose error is more specific.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(30);

/// Held from the check of a plan until its write, so that two confirmations cannot both pass the check.
static CONFIRMING: Mutex<()> = Mutex::const_new(());

#[derive(Template)]
#[template(path = "action_plan.html")]
struct PlanDialog<'a> {
    request: &'a ActionRequest,
    plan: &'a ActionPlan,
    command: String,
}

#[derive(Template)]
#[template(path = "action_done.html")]
struct DoneDialog {
    title: String,
    warnings: Vec<String>,
}

/// Renders the plan of the action in a urlencoded form, without changing the cluster.
pub(super) async fn plan(live: &LiveCluster, form: &[u8]) -> anyhow::Result<String> {
    let request = ActionRequest::parse(form)?;
    let operator = live.snapshot().operator.clone();
    finish(live, show(&mut writer(live)?, &operator, &request).await)
}

/// Runs the action in the form of a plan's dialog, and renders the result.
///
/// Fails without a change if the plan is out of date.
pub(super) async fn run(live: &LiveCluster, form: &[u8]) -> anyhow::Result<String> {
    let request = ActionRequest::parse(form)?;
    let operator = live.snapshot().operator.clone();
    finish(live, confirm(&mut writer(live)?, &operator, &request).await)
}

/// Adds the flags that select the cluster to the commands that a dialog or an error suggests.
fn finish(live: &LiveCluster, dialog: anyhow::Result<String>) -> anyhow::Result<String> {
    let flags = TargetFlags::of(&live.writer());
    dialog
        .map(|html| flags.add_to_html(&html))
        .map_err(|error| flags.add_to_error(&error))
}

/// Fails at once during a known outage, which the client would report only after its retries.
fn writer(live: &LiveCluster) -> anyhow::Result<ClusterClient> {
    let Some(staleness) = live.staleness() else {
        return Ok(live.writer());
    };
    let reason = staleness.reason;
    let message = format!("nothing was done: {reason}; try again when the dashboard is live");
    Err(ExitError::with(Exit::NoManager, message))
}

async fn show(
    cluster: &mut ClusterClient,
    operator: &OperatorRow,
    request: &ActionRequest,
) -> anyhow::Result<String> {
    let plan = &in_time(preview::build(cluster, operator, request), "try again").await?;
    let command = plan.call.command(&cluster.target_flags(), &plan.name);
    Ok(PlanDialog {
        request,
        plan,
        command,
    }
    .render()?)
}

async fn confirm(
    cluster: &mut ClusterClient,
    operator: &OperatorRow,
    request: &ActionRequest,
) -> anyhow::Result<String> {
    let _turn = CONFIRMING.lock().await;
    let mut retry = ConflictRetry::new(format!("{} {}", request.kind, request.name));
    loop {
        let plan = confirmed_plan(cluster, operator, request).await?;
        let remedy = "the change may still be applied, so check the page before you try again";
        let written = in_time(plan.call.send(cluster, &plan.name, plan.service.as_ref()), remedy).await;
        if let Some(warnings) = retry.check(written).await? {
            let title = plan.call.title(&plan.name);
            return Ok(DoneDialog { title, warnings }.render()?);
        }
    }
}

/// Builds the plan again. Fails unless it is the one that the operator has confirmed.
async fn confirmed_plan(
    cluster: &mut ClusterClient,
    operator: &OperatorRow,
    request: &ActionRequest,
) -> anyhow::Result<ActionPlan> {
    match in_time(preview::build(cluster, operator, request), "try again").await {
        Ok(plan) if plan.fingerprint() == request.fingerprint => Ok(plan),
        Err(error) if exit::from_error(&error) != Exit::StalePlan => Err(error.context("nothing was done")),
        _ => {
            let message = format!(
                "{} {} changed after this plan was made, or the plan has already run. Nothing was done: \
                 choose the action again for a new plan",
                request.kind, request.name
            );
            Err(ExitError::with(Exit::StalePlan, message))
        }
    }
}

async fn in_time<T>(calls: impl Future<Output = anyhow::Result<T>>, remedy: &str) -> anyhow::Result<T> {
    timeout(MANAGER_TIMEOUT, Box::pin(calls))
        .await
        .map_err(|_elapsed| {
            let message = format!("no manager responded within {MANAGER_TIMEOUT:?}: {remedy}");
            ExitError::with(Exit::NoManager, message)
        })?
}

#[cfg(test)]
#[cfg(unix)]
mod tests;
