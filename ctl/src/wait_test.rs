//! Tests of when a wait ends and how its outcome is reported.

use serde_json::json;

use super::args::outcome;
use super::*;

fn waiting(verdicts: &[Verdict]) -> Waiting {
    let goals = (0..verdicts.len()).map(|at| (at.to_string(), Goal::Converged));
    let mut waiting = Waiting::new(
        goals.collect(),
        Loudness::Quiet,
        Duration::from_secs(60),
        Duration::ZERO,
    );
    let progress = |(at, verdict): (usize, &Verdict)| Progress {
        id: at.to_string(),
        service: format!("s{at}"),
        done: 0,
        total: 1,
        word: "running",
        slots: Vec::new(),
        verdict: verdict.clone(),
        watched_ms: None,
        down_nodes: Default::default(),
        failed: None,
        is_crashing: false,
        decision: None,
    };
    waiting.last = verdicts.iter().enumerate().map(progress).collect();
    waiting
}

#[test]
fn the_output_shown_is_that_of_the_task_that_failed_and_not_of_its_successor() {
    let why = || "1 of 1 slots failed".to_owned();
    let mut waiting = waiting(&[Verdict::Paused(why()), Verdict::Converged]);
    for progress in &mut waiting.last {
        progress.failed = Some(Failure {
            name: format!("{}.1", progress.service),
            ..Failure::default()
        });
    }
    let blamed: Vec<&str> = waiting
        .blamed()
        .map(|(_, failure)| failure.name.as_str())
        .collect();
    assert_eq!(
        blamed,
        ["s0.1"],
        "what failed before a service converged says nothing"
    );
}

#[test]
fn what_the_order_found_ill_is_excused_once_it_is_carried_out() {
    let mut waiting = waiting(&[Verdict::Going, Verdict::Going, Verdict::Converged]);
    let found = [("0", Goal::Found), ("2", Goal::Found)];
    waiting
        .goals
        .extend(found.map(|(id, goal)| (id.to_owned(), goal)));
    let mut seen = waiting.last.clone();
    let ill: Vec<bool> = seen.iter().map(|progress| waiting.was_ill(progress)).collect();
    assert_eq!(ill, [true, false, false]);
    waiting.excuse(&mut seen);
    let verdicts = seen.iter().map(|progress| progress.verdict.clone());
    assert_eq!(
        verdicts.collect::<Vec<_>>(),
        [Verdict::Converged, Verdict::Going, Verdict::Converged]
    );
}

#[test]
fn a_program_is_told_an_end_in_any_case() {
    let told = |ended, detached| {
        let told = outcome(&ended, detached);
        (told["ExitCode"].clone(), told["Message"].clone())
    };
    let refused = || Err(Ends::with(Exit::Refused, "no"));
    assert_eq!(told(Ok(Exit::Done), false), (json!(0), json!("")));
    assert_eq!(told(refused(), true), (json!(1), json!("no")));
    let accepted = json!("accepted, and not waited for");
    assert_eq!(told(Ok(Exit::Done), true), (json!(0), accepted));
}

#[test]
fn who_waits_for_another_service_is_waited_for_until_something_failed() {
    let waits = Verdict::Waits("waits for s0".to_owned());
    let end = |first: Verdict| waiting(&[first, waits.clone()]).end();
    assert_eq!(end(Verdict::Going), None);
    assert_eq!(end(Verdict::Converged), None);
    let failed = "s0: exit code 1; s1 waits for s0".to_owned();
    assert_eq!(
        end(Verdict::GivenUp("exit code 1".to_owned())),
        Some(End::Failed(failed))
    );
}

#[test]
fn a_crash_loop_ends_the_wait_only_when_the_other_services_have_settled() {
    let mut waiting = waiting(&[
        Verdict::Going,
        Verdict::Going,
        Verdict::Waits("waits for s0".to_owned()),
    ]);
    waiting.last[0].is_crashing = true;
    assert_eq!(waiting.crash_loop(), None);
    waiting.last[1].verdict = Verdict::Converged;
    assert!(matches!(waiting.crash_loop(), Some(End::Crashing(_))));
    waiting.crash_timeout = Duration::from_secs(3_600);
    assert_eq!(waiting.crash_loop(), None);
}
