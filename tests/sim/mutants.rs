//! Mistakes that the simulation must find: `cargo sim --mutants` makes them one at a time. Each puts one expression in
//! the place of another that occurs once in its file; the tidy test looks whether it still does.

/// One mistake.
#[derive(Debug)]
pub(crate) struct Mutant {
    /// What is wrong with it.
    pub(crate) name: &'static str,
    /// From the top of the workspace.
    pub(crate) file: &'static str,
    /// The right expression.
    pub(crate) from: &'static str,
    /// The wrong one.
    pub(crate) to: &'static str,
}

/// All of them. Their places are their numbers.
pub(crate) static MUTANTS: [Mutant; 10] = [
    Mutant {
        name: "a guard is not checked",
        file: "manager/core/src/state/apply.rs",
        from: "self.check(guard)?",
        to: "()",
    },
    Mutant {
        name: "the epoch of a report is ignored",
        file: "manager/core/src/state/merge.rs",
        from: "report.epoch < stored.epoch || report.epoch < node_epoch",
        to: "false",
    },
    Mutant {
        name: "a new leader gives nodes no new deadline",
        file: "manager/core/src/dispatcher/liveness.rs",
        from: "led_since + limit_ms",
        to: "node.status.since + limit_ms",
    },
    Mutant {
        name: "an update replaces one slot more than it may",
        file: "manager/core/src/orchestrator/update.rs",
        from: "at_once.saturating_sub(self.in_progress)",
        to: "at_once.saturating_add(1).saturating_sub(self.in_progress)",
    },
    Mutant {
        name: "attempts are forgotten when a manager reads its snapshot",
        file: "manager/core/src/state/snapshot.rs",
        from: "state.insert_row(object)",
        to: "state.insert_row(match object {
            Object::Slot(slot) => Object::Slot(Arc::new(shoal_proto::service::Slot {
                attempts_total: 0,
                ..shoal_proto::service::Slot::clone(&slot)
            })),
            other => other,
        })",
    },
    Mutant {
        name: "the place of a task that ended is not free",
        file: "manager/core/src/scheduler/node_view.rs",
        from: "!task.status.state.is_terminal()",
        to: "true",
    },
    Mutant {
        name: "what a set does not list is removed",
        file: "tests/sim/agents.rs",
        from: "one.local.assignments.apply(*update)",
        to: "{
            let mut update = *update;
            let listed: BTreeSet<TaskId> = update.tasks.iter().map(|task| task.task).collect();
            let known = one.local.assignments.tasks.keys().copied();
            if extent == Extent::Complete {
                update.removed.extend(known.filter(|task| !listed.contains(task)));
            }
            one.local.assignments.apply(update)
        }",
    },
    Mutant {
        name: "a replacement that is only ready is taken to run",
        file: "manager/core/src/orchestrator/act/pair.rs",
        from: "next.status.state == TaskState::Running",
        to: "next.status.state >= TaskState::Ready",
    },
    Mutant {
        name: "a node is chosen without what it was given in the same round",
        file: "manager/core/src/scheduler/spread.rs",
        from: "self.nodes.push(Reverse(after))",
        to: "self.nodes.push(Reverse(best))",
    },
    Mutant {
        name: "an update that fails goes back to the last content, good or not",
        file: "manager/core/src/orchestrator/update/failure.rs",
        from: "[scope.service.good_revision, Some(rollout.from)]",
        to: "[Some(rollout.from), scope.service.good_revision]",
    },
];
