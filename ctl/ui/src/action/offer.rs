//! Selects the actions that apply to an object now, and renders buttons for those that the operator may take.

use askama::Template;
use shoal_client::api::{NodeRow, OperatorRow, ServiceRow, StackRow};
use shoal_client::restart::{check_has_tasks, check_not_paused};
use shoal_client::view::stack::undoing_revision;
use shoal_proto::object::node::{Availability, Node};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::release::ReleasePhase;
use shoal_proto::object::service::Service;
use shoal_proto::object::stack::Stack;
use shoal_proto::object::update::{RolloutDirection, RolloutState};
use shoal_proto::spec::schedule::Overlap;

use super::call::ActionCall;
use super::request::ActionTarget;
use crate::model::Snapshot;

/// One form for each action on an object. Renders nothing if there is none.
#[derive(Template)]
#[template(path = "action_buttons.html")]
pub(crate) struct ActionButtons {
    kind: ActionTarget,
    name: String,
    calls: Vec<ActionCall>,
}

impl askama::filters::HtmlSafe for ActionButtons {}

impl ActionButtons {
    pub(crate) const NONE: Self = Self {
        kind: ActionTarget::Service,
        name: String::new(),
        calls: Vec::new(),
    };

    pub(crate) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    pub(super) fn permitted(
        operator: &OperatorRow,
        kind: ActionTarget,
        name: &str,
        stack: &str,
        mut calls: Vec<ActionCall>,
    ) -> Self {
        calls.retain(|call| call.check_rights(operator, stack).is_ok());
        let name = name.to_owned();
        Self { kind, name, calls }
    }
}

pub(crate) fn for_service(snapshot: &Snapshot, row: &ServiceRow) -> ActionButtons {
    let (name, calls) = (&row.service.name, service_calls(&row.service));
    ActionButtons::permitted(&snapshot.operator, ActionTarget::Service, name, &row.stack, calls)
}

pub(crate) fn for_service_revision(snapshot: &Snapshot, row: &ServiceRow, number: u64) -> ActionButtons {
    let (name, calls) = (&row.service.name, service_revision_calls(&row.service, number));
    ActionButtons::permitted(&snapshot.operator, ActionTarget::Service, name, &row.stack, calls)
}

pub(crate) fn for_stack(snapshot: &Snapshot, row: &StackRow) -> ActionButtons {
    let (name, calls) = (&row.stack.name, stack_calls(&row.stack, &snapshot.services));
    ActionButtons::permitted(&snapshot.operator, ActionTarget::Stack, name, name, calls)
}

pub(crate) fn for_stack_revision(snapshot: &Snapshot, row: &StackRow, number: u64) -> ActionButtons {
    let (name, calls) = (&row.stack.name, revision_calls(&row.stack, number));
    ActionButtons::permitted(&snapshot.operator, ActionTarget::Stack, name, name, calls)
}

pub(crate) fn for_node(snapshot: &Snapshot, row: &NodeRow) -> ActionButtons {
    let node = &row.node;
    let is_namesake = |other: &NodeRow| other.node.id != node.id && other.node.name() == node.name();
    let name = match snapshot.nodes.iter().any(is_namesake) {
        true => node.id.to_string(),
        false => node.name().into_owned(),
    };
    ActionButtons::permitted(
        &snapshot.operator,
        ActionTarget::Node,
        &name,
        "",
        node_calls(node),
    )
}

pub(super) fn service_calls(service: &Service) -> Vec<ActionCall> {
    let settings = &service.settings;
    let (is_job, scale) = (settings.mode.is_job(), settings.mode.scale());
    let can_restart = !is_job && check_has_tasks("", service).is_ok() && !blocks_restart(service);
    let rollout = service.rollout.as_ref();
    let can_resume =
        rollout.is_some_and(|it| it.state == RolloutState::Paused) && !service.awaits_promotion();
    let has_failed = rollout
        .and_then(|it| it.reason.as_ref())
        .is_some_and(Reason::is_rollout_failure);
    let calls = [
        (can_resume && !has_failed, ActionCall::ResumeRollout),
        (can_resume && has_failed, ActionCall::ContinueRollout),
        (can_promote(service), ActionCall::Promote),
        (is_releasing(service), ActionCall::AbortRelease),
        (
            is_updating(service) && service.release.is_none(),
            ActionCall::AbortRollout,
        ),
        (can_start_run(service), ActionCall::RunScheduledJob),
        (is_job && settings.schedule.is_none(), ActionCall::RerunJob),
        (
            !is_job && scale.is_some(),
            ActionCall::Scale(scale.unwrap_or_default()),
        ),
        (can_restart, ActionCall::Restart),
        (service.previous_revision.is_some(), ActionCall::RollBack(0)),
    ];
    applicable(service.removed_at.is_none(), &calls)
}

pub(super) fn service_revision_calls(service: &Service, number: u64) -> Vec<ActionCall> {
    applicable(
        service.removed_at.is_none(),
        &[(true, ActionCall::RollBack(number))],
    )
}

fn blocks_restart(service: &Service) -> bool {
    service.unpromoted_release().is_some() || check_not_paused(service).is_err()
}

/// `services` may include those of other stacks.
pub(super) fn stack_calls(stack: &Stack, services: &[ServiceRow]) -> Vec<ActionCall> {
    let any = |test: fn(&Service) -> bool| {
        let mut services = services.iter().map(|row| &row.service);
        services.any(|service| service.stack == Some(stack.id) && test(service))
    };
    let can_restart = !stack.revisions.is_empty()
        && any(|service| service_calls(service).contains(&ActionCall::Restart))
        && !any(blocks_restart);
    let restored = stack.revisions.last().and_then(|newest| newest.restores);
    // A revision that a rollback has undone is offered only in its row of the history.
    let can_roll_back = stack.default_rollback_target().is_some_and(|target| {
        Some(target.number) != restored && undoing_revision(stack, target.number).is_none()
    });
    let calls = [
        (any(can_promote), ActionCall::PromoteStack),
        (any(is_releasing), ActionCall::AbortStack),
        (can_restart, ActionCall::RestartStack),
        (can_roll_back, ActionCall::RollBackStack(0)),
    ];
    applicable(stack.removed_at.is_none(), &calls)
}

pub(super) fn revision_calls(stack: &Stack, number: u64) -> Vec<ActionCall> {
    let mut older = stack.revisions.iter().rev().skip(1);
    let is_older = older.any(|revision| revision.number == number);
    applicable(
        stack.removed_at.is_none(),
        &[(is_older, ActionCall::RollBackStack(number))],
    )
}

pub(super) fn node_calls(node: &Node) -> Vec<ActionCall> {
    let availability = node.plan.availability;
    let calls = [
        (availability != Availability::Active, ActionCall::Activate),
        (availability != Availability::Drain, ActionCall::Drain),
    ];
    applicable(node.plan.removing_since.is_none(), &calls)
}

/// Returns the calls whose condition holds, and none for an object that is being removed.
fn applicable(is_live: bool, calls: &[(bool, ActionCall)]) -> Vec<ActionCall> {
    let calls = calls.iter().filter(|(applies, _)| is_live && *applies);
    calls.map(|(_, call)| *call).collect()
}

pub(super) fn is_updating(service: &Service) -> bool {
    service.rollout.as_ref().is_some_and(|rollout| {
        rollout.direction == RolloutDirection::Update && rollout.state != RolloutState::Completed
    })
}

pub(super) fn is_releasing(service: &Service) -> bool {
    service.release.is_some() && is_updating(service)
}

pub(super) fn can_promote(service: &Service) -> bool {
    let release = service.unpromoted_release();
    release.is_some_and(|release| release.phase != ReleasePhase::Starting)
}

fn can_start_run(service: &Service) -> bool {
    let (Some(schedule), Some(runs)) = (&service.settings.schedule, &service.runs) else {
        return false;
    };
    !runs.is_stopped && (service.active_run().is_none() || schedule.overlap != Overlap::Skip)
}
