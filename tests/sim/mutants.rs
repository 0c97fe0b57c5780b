//! Bugs that the simulation must detect. `cargo sim --mutants` injects them one at a time. Each replaces an
//! expression that occurs exactly once in its file, which a tidy test verifies.

/// A deliberately injected bug.
#[derive(Debug)]
pub(crate) struct Mutant {
    /// Description of the bug.
    pub(crate) name: &'static str,
    /// Path relative to the workspace root.
    pub(crate) file: &'static str,
    /// The correct expression.
    pub(crate) from: &'static str,
    /// The faulty replacement.
    pub(crate) to: &'static str,
}

/// The mutants that the random seeds must detect.
pub(crate) static MUTANTS: [Mutant; 26] = [
    Mutant {
        name: "a guard is not checked",
        file: "manager/core/src/state/apply.rs",
        from: "self.check_guard(guard)?",
        to: "()",
    },
    Mutant {
        name: "the epoch of a report is ignored",
        file: "manager/core/src/state/merge.rs",
        from: "report.epoch < stored.epoch || report.epoch < node_epoch",
        to: "false",
    },
    Mutant {
        name: "a new leader does not reset heartbeat deadlines",
        file: "manager/core/src/dispatcher/liveness.rs",
        from: "start + limit_ms",
        to: "node.status.since + limit_ms",
    },
    Mutant {
        name: "an update exceeds its parallelism by one",
        file: "manager/core/src/orchestrator/update.rs",
        from: "parallelism.saturating_sub(self.in_progress)",
        to: "parallelism.saturating_add(1).saturating_sub(self.in_progress)",
    },
    Mutant {
        name: "loading a snapshot resets restart attempts",
        file: "manager/core/src/state/snapshot.rs",
        from: "state.insert_row(object)",
        to: "state.insert_row(match object {
            Object::Slot(slot) => Object::Slot(Arc::new(shoal_proto::object::service::Slot {
                attempts_total: 0,
                ..shoal_proto::object::service::Slot::clone(&slot)
            })),
            other => other,
        })",
    },
    Mutant {
        name: "an inherited reservation is never released",
        file: "manager/core/src/scheduler/node_view.rs",
        from: "!task.status.state.is_terminal()",
        to: "!task.status.state.is_terminal() || task.plan.inherits_from.is_some()",
    },
    Mutant {
        name: "an agent removes tasks that are missing from its assignments",
        file: "agent/src/task/assignments.rs",
        from: "self.tasks.clear()",
        to: "self.removed.extend(std::mem::take(&mut self.tasks).into_keys())",
    },
    Mutant {
        name: "a prepared replacement counts as running",
        file: "manager/core/src/orchestrator/slot_reconciler/handover.rs",
        from: "next.status.state == TaskState::Running",
        to: "next.status.state >= TaskState::Ready",
    },
    Mutant {
        name: "spreading ignores placements of the same batch",
        file: "manager/core/src/scheduler/spread.rs",
        from: "self.nodes.push(Reverse(after))",
        to: "self.nodes.push(Reverse(best))",
    },
    Mutant {
        name: "a failed update rolls back to the previous revision instead of the last good one",
        file: "manager/core/src/orchestrator/update/failure.rs",
        from: "[scope.service.good_revision, Some(rollout.from)]",
        to: "[Some(rollout.from), scope.service.good_revision]",
    },
    Mutant {
        name: "a failed stack rolls back to its previous revision even if that failed",
        file: "manager/core/src/ops/stack/history.rs",
        from: "revision.outcome.as_ref().is_none_or(is_converged)",
        to: "true",
    },
    Mutant {
        name: "a watcher gets no resync after events were discarded",
        file: "manager/core/src/state/watch.rs",
        from: "(self.discarded_index..=self.newest).contains(&index)",
        to: "true",
    },
    Mutant {
        name: "a node can fetch the secrets of a terminal task",
        file: "manager/core/src/dispatcher/content.rs",
        from: "!task.status.state.is_terminal() && task.plan.desired.wants_to_run()",
        to: "true",
    },
    Mutant {
        name: "the secrets of a terminal task stay on its host",
        file: "agent/src/task/reconcile.rs",
        from: "!record.status.state.is_terminal() || record.job.is_some()",
        to: "true",
    },
    Mutant {
        name: "a task on a dead node counts as running",
        file: "manager/core/src/state/predicates.rs",
        from: "task.status.state == TaskState::Running && is_reachable(state, task)",
        to: "task.status.state == TaskState::Running && node_of(state, task).is_some()",
    },
    Mutant {
        name: "a deploy waits for the global task of a dead node",
        file: "manager/core/src/ops/stack/progress.rs",
        from: "(exhausted_task.is_some() || has_lost_node)",
        to: "(exhausted_task.is_some() || (has_lost_node && false))",
    },
    Mutant {
        name: "a release shifts traffic before its tasks run",
        file: "manager/core/src/orchestrator/release/sets.rs",
        from: "count_serving(state, service, TaskRole::Preview) >= new_set_size(service)",
        to: "count_serving(state, service, TaskRole::Preview) + 1 >= new_set_size(service)",
    },
    Mutant {
        name: "a release step ignores its pause",
        file: "manager/core/src/orchestrator/release.rs",
        from: "matches!(self.rollout.approval, Approval::Approved(_))",
        to: "true",
    },
    Mutant {
        name: "a release restarts live tasks with the new revision",
        file: "manager/core/src/orchestrator/context.rs",
        from: "state.revision(rollout.from)?",
        to: "state.revision(rollout.to)?",
    },
    Mutant {
        name: "a retired replica set is stopped without draining",
        file: "manager/core/src/orchestrator/stop.rs",
        from: "exemption.skips_drain()",
        to: "exemption.skips_drain() || exemption == Exemption::OutOfTraffic",
    },
    Mutant {
        name: "an automatic rollback keeps the failed update's settings",
        file: "manager/core/src/orchestrator/update/undo.rs",
        from: "restorable(draft.state, &service, *earlier, &older.template, &mut kept)",
        to: "service.settings.clone()",
    },
    Mutant {
        name: "a run does not use up its scheduled instant",
        file: "manager/core/src/controllers/scheduled_job.rs",
        from: "schedule::mark_handled(calendar, cron, &mut runs.handled, instant)",
        to: "()",
    },
    Mutant {
        name: "a run in the future silences a schedule",
        file: "manager/core/src/schedule.rs",
        from: "(*first..=*last).contains(&instant)",
        to: "instant <= *last",
    },
    Mutant {
        name: "the timetable ignores a clock that steps back",
        file: "manager/core/src/controllers/scheduled_job.rs",
        from: "wall < self.last_wall",
        to: "false",
    },
    Mutant {
        name: "a new schedule runs its previous instant",
        file: "manager/core/src/controllers/scheduled_job.rs",
        from: "schedule::skip_past(calendar, cron, &mut runs.handled, enabled_at)",
        to: "()",
    },
    Mutant {
        name: "a missed run starts after its deadline",
        file: "manager/core/src/controllers/scheduled_job.rs",
        from: "wall.ms_since(instant) > policy.deadline_ms",
        to: "false",
    },
];

/// At least one mutant for each guarantee, which the named cases of the guarantee check must report under that guarantee.
pub(crate) static GUARANTEE_MUTANTS: [Mutant; 11] = [
    Mutant {
        name: "G1: a stop does not wait for a sign of life from the other replicas",
        file: "manager/core/src/seen/roll_call.rs",
        from: "witnesses.needed == 0",
        to: "true",
    },
    Mutant {
        name: "G2: an update proceeds while its earlier slots are down",
        file: "manager/core/src/orchestrator/update.rs",
        from: "progress.hold_reason()",
        to: "None",
    },
    Mutant {
        name: "G3: a slot loses its reservation when its task ends",
        file: "manager/core/src/scheduler/claims.rs",
        from: "slot.claims()",
        to: "Vec::new()",
    },
    Mutant {
        name: "G4: a failure of the registry uses a restart attempt",
        file: "manager/core/src/orchestrator/blame.rs",
        from: "may_retry(scope, task)",
        to: "false",
    },
    Mutant {
        name: "G5: old tasks are reached on the new revision's port",
        file: "manager/core/src/dispatcher/view/targets.rs",
        from: "index.map(|index| index as u32)",
        to: "None",
    },
    Mutant {
        name: "G6: a slot that is down counts as available",
        file: "manager/core/src/status/service.rs",
        from: "slot.state == Healthy",
        to: "true",
    },
    Mutant {
        name: "G7: the agent starts a task on any copy",
        file: "agent/src/volumes/copies.rs",
        from: "expected.problem(found)",
        to: "None",
    },
    Mutant {
        name: "G7: a backup does not record its copy",
        file: "manager/core/src/controllers/backup/run.rs",
        from: "volume.identity().data",
        to: "volume.id",
    },
    Mutant {
        name: "G7: a backup or a move reads any copy",
        file: "manager/core/src/ops/volume_copy.rs",
        from: "copy.expected().problem(found)",
        to: "None",
    },
    Mutant {
        name: "G7: the source of a move is not marked as stale",
        file: "manager/core/src/controllers/volume_survey.rs",
        from: "own.since > idle.since",
        to: "false",
    },
    Mutant {
        name: "G7: a volume that was removed with its stack is awaited",
        file: "manager/core/src/ops/volume_copy/deploy.rs",
        from: "!is_gone",
        to: "true",
    },
];
