//! Tests of when the CLI stops waiting for services to converge, and of how it reports the outcome.

use std::assert_matches;

use serde_json::json;

use super::args::outcome_json;
use super::*;

/// Returns a wait for services `s0`, `s1` and so on in the given states. Their ids are `0`, `1` and so on,
/// and their goal is `Converged`. The timeout is a minute, and the crash timeout is zero.
fn waiting(states: &[ProgressState]) -> WaitState {
    let goals = (0..states.len()).map(|index| (index.to_string(), Goal::Converged));
    let mut waiting = WaitState::new(
        goals.collect(),
        ProgressMode::Quiet,
        Duration::from_secs(60),
        Duration::ZERO,
    );
    let progress = |(index, state): (usize, &ProgressState)| Progress {
        id: index.to_string(),
        name: format!("s{index}"),
        done: 0,
        total: 1,
        slots: Vec::new(),
        state: state.clone(),
        ..Progress::default()
    };
    waiting.snapshots = states.iter().enumerate().map(progress).collect();
    waiting
}

#[test]
fn reports_failed_tasks_only_for_failed_services() {
    let reason = || "1 of 1 slots failed".to_owned();
    let mut waiting = waiting(&[
        ProgressState::Paused(reason()),
        ProgressState::Converged,
        ProgressState::RolledBack(reason()),
    ]);
    waiting.goals.insert("2".to_owned(), Goal::Unchanged);
    for progress in &mut waiting.snapshots {
        progress.failed = Some(TaskFailure {
            name: format!("{}.1", progress.name),
            ..TaskFailure::default()
        });
    }
    let failed_tasks: Vec<&str> = waiting
        .failed_services()
        .map(|(_, failure)| failure.name.as_str())
        .collect();
    assert_eq!(
        failed_tasks,
        ["s0.1"],
        "earlier task failures of a converged or unchanged service are not reported"
    );
}

#[test]
fn skips_unchanged_services_with_preexisting_problems() {
    let mut waiting = waiting(&[
        ProgressState::InProgress,
        ProgressState::InProgress,
        ProgressState::Converged,
    ]);
    // The request changed only `s1`. Of the other two, `s0` is unhealthy and `s2` has converged.
    let unchanged = [("0", Goal::Unchanged), ("2", Goal::Unchanged)];
    waiting
        .goals
        .extend(unchanged.map(|(id, goal)| (id.to_owned(), goal)));
    let mut snapshots = waiting.snapshots.clone();
    let preexisting: Vec<bool> = snapshots
        .iter()
        .map(|progress| waiting.has_preexisting_problem(progress))
        .collect();
    assert_eq!(preexisting, [true, false, false]);
    waiting.skip_unhealthy(&mut snapshots);
    let states = snapshots.iter().map(|progress| progress.state.clone());
    assert_eq!(
        states.collect::<Vec<_>>(),
        [
            ProgressState::Converged,
            ProgressState::InProgress,
            ProgressState::Converged
        ]
    );
}

#[test]
fn json_outcome_covers_success_failure_and_detach() {
    let code_and_message = |result, is_detached| {
        let outcome = outcome_json(&result, is_detached);
        (outcome["ExitCode"].clone(), outcome["Message"].clone())
    };
    let rejected = || Err(ExitError::with(Exit::Failure, "rejected"));
    assert_eq!(code_and_message(Ok(Exit::Success), false), (json!(0), json!("")));
    assert_eq!(code_and_message(rejected(), true), (json!(1), json!("rejected")));
    let accepted = json!("accepted; not waiting for completion");
    assert_eq!(code_and_message(Ok(Exit::Success), true), (json!(0), accepted));
}

#[test]
fn waits_for_blocked_services_until_a_failure() {
    let blocked = ProgressState::Blocked("waiting for s0".to_owned());
    let outcome_with = |first: ProgressState| waiting(&[first, blocked.clone()]).outcome();
    // `None` means that the wait continues.
    assert_eq!(outcome_with(ProgressState::InProgress), None);
    assert_eq!(outcome_with(ProgressState::Converged), None);
    let message = "s0: exit code 1; s1 is waiting for s0".to_owned();
    assert_eq!(
        outcome_with(ProgressState::Failed("exit code 1".to_owned())),
        Some(WaitOutcome::Failed(message))
    );
}

#[test]
fn crash_loop_ends_the_wait_only_after_other_services_settle() {
    let mut waiting = waiting(&[
        ProgressState::InProgress,
        ProgressState::InProgress,
        ProgressState::Blocked("waiting for s0".to_owned()),
    ]);
    // `s0` crashes and blocks `s2`. The wait continues while `s1` still makes progress.
    waiting.snapshots[0].is_crashing = true;
    assert_eq!(waiting.crash_loop(), None);
    waiting.snapshots[1].state = ProgressState::Converged;
    assert_matches!(waiting.crash_loop(), Some(WaitOutcome::Crashing(_)));
    // It also continues until the crash timeout has passed.
    waiting.crash_timeout = Duration::from_secs(3_600);
    assert_eq!(waiting.crash_loop(), None);
}

#[test]
fn tasks_that_never_started_are_not_reported_as_crashing() {
    let mut waiting = waiting(&[ProgressState::InProgress, ProgressState::InProgress]);
    for progress in &mut waiting.snapshots {
        progress.is_crashing = true;
        progress.failed = Some(TaskFailure {
            could_not_start: true,
            ..TaskFailure::default()
        });
    }
    assert_matches!(waiting.crash_loop(), Some(WaitOutcome::CannotStart(_)));
    waiting.snapshots[1].failed = Some(TaskFailure::default());
    assert_matches!(waiting.crash_loop(), Some(WaitOutcome::Crashing(_)));
}

#[test]
fn failed_update_does_not_wait_for_an_unchanged_service() {
    let mut waiting = waiting(&[
        ProgressState::Paused("exit code 1".to_owned()),
        ProgressState::InProgress,
    ]);
    assert_eq!(waiting.outcome(), None);
    waiting.goals.insert("1".to_owned(), Goal::Unchanged);
    assert_eq!(
        waiting.outcome(),
        Some(WaitOutcome::Failed("s0 is paused: exit code 1".to_owned()))
    );
}

#[test]
fn broken_unchanged_service_fails_the_wait_but_hides_no_rollback() {
    let outcome_with = |changed| {
        let mut waiting = waiting(&[changed, ProgressState::Failed("exit code 1".to_owned())]);
        waiting.goals.insert("1".to_owned(), Goal::Unchanged);
        waiting.outcome()
    };
    let broken = "unchanged service s1: exit code 1";
    assert_eq!(outcome_with(ProgressState::InProgress), None);
    assert_eq!(
        outcome_with(ProgressState::Converged),
        Some(WaitOutcome::Failed(broken.to_owned()))
    );
    assert_eq!(
        outcome_with(ProgressState::RolledBack("crashed".to_owned())),
        Some(WaitOutcome::RolledBack(format!(
            "{broken}; s0 was rolled back: crashed"
        )))
    );
}

#[test]
fn next_step_names_the_failed_service_and_offers_its_log_only_if_it_has_one() {
    let mut waiting = waiting(&[
        ProgressState::InProgress,
        ProgressState::RolledBack(String::new()),
    ]);
    waiting.snapshots[0].is_impaired = true;
    assert_eq!(report::next_step(&waiting).unwrap(), "`shoal why s1`");
    waiting.snapshots[1].failed = Some(TaskFailure {
        has_log: true,
        ..TaskFailure::default()
    });
    assert_eq!(
        report::next_step(&waiting).unwrap(),
        "`shoal why s1`, or `shoal service logs s1`"
    );
    // A requested rollback is no failure, which leaves the impaired service.
    waiting.goals.insert("1".to_owned(), Goal::Settled);
    assert_eq!(report::next_step(&waiting).unwrap(), "`shoal why s0`");
    waiting.snapshots[0].is_impaired = false;
    assert_eq!(report::next_step(&waiting), None);
}

#[test]
fn error_ends_with_the_next_step_and_keeps_its_exit_code() {
    let last_line = |quiet, next_step: Option<&str>| {
        let mut summary = WaitSummary::start(WaitArgs::with_timeouts(Duration::ZERO));
        summary.args.quiet = quiet;
        summary.next_step = next_step.map(str::to_owned);
        let result = Err(ExitError::with(Exit::RolledBack, "web was rolled back"));
        let error = summary.finish(None, result).unwrap_err();
        assert_eq!(exit::from_error(&error), Exit::RolledBack);
        error.to_string()
    };
    let step = Some("`shoal why web`");
    assert_eq!(last_line(true, None), "web was rolled back");
    assert_eq!(
        last_line(true, step),
        "web was rolled back; next: `shoal why web`"
    );
    let line = last_line(false, step);
    assert!(
        line.starts_with("web was rolled back (after ") && line.ends_with("); next: `shoal why web`"),
        "{line}"
    );
}
