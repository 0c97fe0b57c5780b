//! Plans and confirms actions against a mock manager, through the forms that the browser would post.

mod fixture;

use clap::Parser as _;
use prost::Message as _;
use regex::Regex;
use shoal_client::api::OperatorRow;
use shoal_client::exit::{self, Exit};
use shoal_ctl::cli::Cli;
use shoal_proto::object::node::Availability;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::release::{ReleasePhase, ReleasePolicy, Strategy};
use shoal_proto::object::service::{SchedulingMode, ServiceSpec};
use shoal_proto::object::stack::{DeployOutcome, DeployState};
use shoal_proto::object::update::{FailureAction, RolloutDirection, UpdateOrder};
use shoal_proto::time::Timestamp;
use shoal_proto::wire;
use tonic::Status;

use self::fixture::{MockCluster, MockState, revision_id};
use super::call::ActionCall;
use super::request::{ActionRequest, ActionTarget};
use super::{ActionButtons, confirm, offer, preview, show};

type Change = fn(&mut MockState);

const IDLE: Change = |_| {};
const DRAINED: Change = |state| state.node.plan.availability = Availability::Drain;

/// For each call: a state in which it applies, its form, and a part of its plan.
const ACTIONS: [(Change, &str, &str); 18] = [
    (IDLE, "scale&service=shop_api&replicas=3", "Starts 2 tasks"),
    (IDLE, "restart&service=shop_api", "start-first"),
    (IDLE, "rollback&service=shop_api", "api:1"),
    (MockState::release, "promote&service=shop_api", "all conn"),
    (MockState::release, "abort&service=shop_api", "old tasks"),
    (MockState::update, "abort&service=shop_api", "api:1"),
    (MockState::pause, "resume&service=shop_api", "--resume"),
    (
        MockState::pause_by_failures,
        "resume&service=shop_api",
        "--continue",
    ),
    (MockState::schedule, "run&service=shop_api", "job run"),
    (MockState::job, "run&service=shop_api", "--force"),
    (IDLE, "restart&stack=shop", "Replaces 1 task of shop_api"),
    (IDLE, "rollback&stack=shop", "--to 1 shop"),
    (
        |state| state.stack_revisions = 4,
        "rollback&stack=shop&to=2",
        "--to 2 shop",
    ),
    (IDLE, "rollback&stack=shop&jobs=run", "--run-jobs --to 1 shop"),
    (MockState::release, "promote&stack=shop", "all conn"),
    (MockState::release, "abort&stack=shop", "api:1"),
    (IDLE, "drain&node=h1", "1 task would move"),
    (DRAINED, "activate&node=h1", "accepts tasks again"),
];

fn operator(role: &str, stacks: &[&str]) -> OperatorRow {
    OperatorRow {
        role: role.to_owned(),
        stacks: stacks.iter().map(ToString::to_string).collect(),
        ..OperatorRow::default()
    }
}

fn request(action: &str) -> anyhow::Result<ActionRequest> {
    ActionRequest::parse(format!("action={action}").as_bytes())
}

/// Returns the request that the only form in `html` posts.
fn submit(html: &str) -> ActionRequest {
    let input = Regex::new(r#"name="(\w+)" value="([^"]*)""#).unwrap();
    let fields = input
        .captures_iter(html)
        .map(|field| format!("{}={}", &field[1], &field[2]));
    ActionRequest::parse(fields.collect::<Vec<_>>().join("&").as_bytes()).unwrap()
}

impl MockCluster {
    async fn show(&self, action: &str) -> anyhow::Result<String> {
        show(
            &mut self.client.clone(),
            &operator("admin", &[]),
            &request(action)?,
        )
        .await
    }

    async fn confirm(&self, dialog: &str) -> anyhow::Result<String> {
        confirm(&mut self.client.clone(), &operator("admin", &[]), &submit(dialog)).await
    }
}

/// Runs a command on a thread with the stack of a main thread, which the CLI needs in a debug build.
async fn run_command(command: String) {
    let thread = std::thread::Builder::new().stack_size(8 << 20).spawn(move || {
        let cli = Cli::try_parse_from(shell_words::split(&command).unwrap()).unwrap();
        assert!(cli.host.as_ref().unwrap().ends_with("a manager's socket"));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(Box::pin(cli.run())).expect(&command);
    });
    tokio::task::spawn_blocking(|| thread.unwrap().join().unwrap())
        .await
        .unwrap();
}

#[tokio::test]
async fn every_action_sends_the_same_request_as_its_command() {
    let admin = operator("admin", &[]);
    for (state, action, expected) in ACTIONS {
        let mut mock = MockCluster::start(state).await;
        let dialog = mock.show(action).await.expect(action);
        assert!(dialog.contains(expected) && !dialog.contains("<b>h2"), "{dialog}");
        let plan = preview::build(&mut mock.client, &admin, &submit(&dialog))
            .await
            .unwrap();
        let dry_run = mock.take_request(plan.call.method());

        mock.confirm(&dialog).await.expect(action);
        let sent = mock.take_request(plan.call.method());
        assert!(sent.is_some() && sent != dry_run, "{action}");

        run_command(plan.call.command(&mock.client.target_flags(), &plan.name) + " --detach").await;
        assert_eq!(mock.take_request(plan.call.method()), sent, "{action}");
    }
}

#[tokio::test]
async fn a_restart_leaves_the_order_and_the_failure_action_to_the_defaults() {
    let mock = MockCluster::start(IDLE).await;
    let dialog = mock.show("restart&service=shop_api").await.unwrap();
    mock.confirm(&dialog).await.unwrap();
    let sent = mock.take_request("UpdateService").unwrap();
    let sent = wire::UpdateServiceRequest::decode(sent.as_slice()).unwrap();
    let spec: ServiceSpec = sent.spec.unwrap().try_into().unwrap();
    let policy = spec.settings.update;
    assert_eq!(
        (policy.order, policy.failure_action),
        (UpdateOrder::Auto, FailureAction::Auto)
    );
}

#[tokio::test]
async fn a_rollback_reaches_the_image_before_a_restart() {
    let mock = MockCluster::start(|state| {
        state.images.push("api:2");
        state.service.revision = revision_id(3);
        state.service.good_revision = Some(revision_id(3));
        state.service.previous_revision = Some(revision_id(2));
    })
    .await;
    let dialog = mock.show("rollback&service=shop_api").await.unwrap();
    assert!(dialog.contains("--to 1 shop_api"), "{dialog}");

    // An abort can leave no previous revision.
    mock.state.lock().unwrap().service.previous_revision = None;
    let chosen = mock.show("rollback&service=shop_api&to=2").await.unwrap();
    assert!(
        chosen.contains("--to 2 shop_api") && chosen.contains("Only a restart"),
        "{chosen}"
    );
}

#[tokio::test]
async fn a_rollback_offers_the_jobs_that_it_would_skip() {
    // The first dry run of a plan includes the jobs, and the second does not.
    let mock = MockCluster::start(|state| state.rollbacks = vec![Ok("rolled back"), Ok("unchanged")]).await;
    let dialog = mock.show("rollback&stack=shop").await.unwrap();
    let (offer, confirmation) = dialog.split_once("Include the jobs").unwrap();
    assert!(
        submit(offer).runs_jobs && !submit(confirmation).runs_jobs,
        "{dialog}"
    );

    let without_jobs = mock.show("rollback&stack=shop").await.unwrap();
    assert!(!without_jobs.contains("jobs"), "{without_jobs}");

    let refusal = Status::failed_precondition("stack shop differs from revision 1 only in its jobs");
    mock.state.lock().unwrap().rollbacks = vec![Ok("rolled back"), Err(refusal)];
    let only_jobs = mock.show("rollback&stack=shop").await.unwrap();
    assert!(only_jobs.contains("--run-jobs --to 1 shop"), "{only_jobs}");
}

#[tokio::test]
async fn a_rollback_to_a_failed_revision_says_so() {
    let mock = MockCluster::start(|state| {
        state.deploy_outcome = Some(DeployOutcome {
            state: DeployState::Failed,
            since: Timestamp::ZERO,
            failure: Some(("shop_api".to_owned(), Reason::Other("it crashed".to_owned()))),
        });
    })
    .await;
    let dialog = mock.show("rollback&stack=shop&to=1").await.unwrap();
    assert!(
        dialog.contains("failed when it was deployed, in shop_api: it crashed"),
        "{dialog}"
    );
}

#[tokio::test]
async fn a_rollback_names_a_secret_that_may_be_revoked() {
    let mock = MockCluster::start(|state| state.has_secret = true).await;
    for action in ["rollback&stack=shop", "rollback&service=shop_api"] {
        let dialog = mock.show(action).await.unwrap();
        assert!(
            dialog.contains("the secret shop_key, and the earlier value may have been revoked"),
            "{dialog}"
        );
    }
}

#[tokio::test]
async fn a_second_rollback_warns_or_is_not_offered() {
    let mut mock = MockCluster::start(|state| {
        state.update();
        state.service.rollout.as_mut().unwrap().direction = RolloutDirection::Rollback;
    })
    .await;
    let dialog = mock.show("rollback&service=shop_api").await.unwrap();
    assert!(dialog.contains("the last rollback removed"), "{dialog}");

    let mut stack = mock.client.stack("shop").await.unwrap();
    assert_eq!(offer::stack_calls(&stack, &[]), [ActionCall::RollBackStack(0)]);
    stack.revisions[1].restores = Some(1);
    assert_eq!(offer::stack_calls(&stack, &[]), []);
}

#[tokio::test]
async fn a_stack_returns_to_an_undone_revision_only_by_choice_and_with_a_warning() {
    let mut mock = MockCluster::start(|state| (state.stack_revisions, state.restores) = (3, Some(1))).await;
    let stack = mock.client.stack("shop").await.unwrap();
    assert_eq!(offer::stack_calls(&stack, &[]), []);
    for (to, is_undone) in [(1, false), (2, true)] {
        let dialog = mock.show(&format!("rollback&stack=shop&to={to}")).await.unwrap();
        assert_eq!(
            dialog.contains("undone by the rollback in revision 3"),
            is_undone,
            "{dialog}"
        );
    }
}

#[tokio::test]
async fn a_stack_warns_of_an_image_that_a_service_has_rolled_back() {
    // The service was restarted with `api:2`, and then rolled back.
    let mock = MockCluster::start(|state| {
        state.update();
        state.images.extend(["api:2", "api:1"]);
        (state.stack_revisions, state.service.revision) = (3, revision_id(4));
        let rollout = state.service.rollout.as_mut().unwrap();
        (rollout.direction, rollout.from) = (RolloutDirection::Rollback, revision_id(3));
    })
    .await;
    for (to, is_removed) in [(1, false), (2, true)] {
        let dialog = mock.show(&format!("rollback&stack=shop&to={to}")).await.unwrap();
        assert_eq!(
            dialog.contains("brings back the version of shop_api"),
            is_removed,
            "{dialog}"
        );
    }
}

#[test]
fn commands_quote_odd_names() {
    for name in ["-h1", "ann's $(host)"] {
        let words = shell_words::split(&ActionCall::Drain.command(&[], name)).unwrap();
        let parsed = format!("{:?}", Cli::try_parse_from(words).unwrap());
        assert!(parsed.contains(&format!("node: {name:?}")), "{parsed}");
    }
}

#[tokio::test]
async fn refuses_a_plan_whose_object_changed() {
    let cases: [(Change, &str, Change); 6] = [
        (IDLE, "scale&service=shop_api&replicas=3", |state| {
            state.service.settings.mode = SchedulingMode::Replicated { replicas: 5 };
        }),
        (IDLE, "restart&service=shop_api", |state| {
            state.service.revision = revision_id(3)
        }),
        (MockState::release, "promote&stack=shop", |state| {
            state.service.release.as_mut().unwrap().step += 1
        }),
        (IDLE, "rollback&stack=shop&to=1", |state| {
            state.stack_revisions += 1
        }),
        (IDLE, "drain&node=h1", |state| state.drain_result = "pending"),
        (IDLE, "drain&node=h1", DRAINED),
    ];
    for (state, action, change) in cases {
        let mock = MockCluster::start(state).await;
        let dialog = mock.show(action).await.unwrap();
        change(&mut mock.state.lock().unwrap());
        let error = mock.confirm(&dialog).await.expect_err(action).to_string();
        assert!(error.contains("changed after this plan was made"), "{error}");
    }
}

#[tokio::test]
async fn plan_promises_no_switch_back_without_standby_tasks() {
    let mock = MockCluster::start(MockState::release).await;
    for lacks_standby in [false, true] {
        mock.state.lock().unwrap().lacks_standby = lacks_standby;
        let dialog = mock.show("abort&service=shop_api").await.unwrap();
        assert_eq!(dialog.contains("all traffic returns"), !lacks_standby, "{dialog}");
    }
}

#[tokio::test]
async fn rollback_is_not_planned_as_a_release() {
    let blue_green: Change = |state| {
        state.service.settings.release = Some(Box::new(ReleasePolicy::new(Strategy::BlueGreen)));
    };
    let mock = MockCluster::start(blue_green).await;
    let dialog = mock.show("rollback&service=shop_api").await.unwrap();
    assert!(!dialog.contains("blue-green preview"), "{dialog}");
}

#[tokio::test]
async fn the_progress_of_a_release_does_not_prevent_its_abort() {
    let mock = MockCluster::start(MockState::release).await;
    let dialog = mock.show("abort&service=shop_api").await.unwrap();
    mock.state.lock().unwrap().service.meta.version += 1;
    mock.state.lock().unwrap().service.release.as_mut().unwrap().step += 1;
    mock.confirm(&dialog).await.unwrap();
}

#[tokio::test]
async fn a_conflicting_restart_is_repeated_only_while_its_plan_holds() {
    let mock = MockCluster::start(IDLE).await;
    let dialog = mock.show("restart&service=shop_api").await.unwrap();
    let last_update = || {
        let sent = mock.take_request("UpdateService").unwrap();
        wire::UpdateServiceRequest::decode(sent.as_slice()).unwrap()
    };
    mock.state.lock().unwrap().conflicts = vec![None, Some(IDLE)];
    mock.confirm(&dialog).await.unwrap();
    let (sent, version) = (last_update(), mock.state.lock().unwrap().service.meta.version);
    assert_eq!((sent.dry_run, sent.version), (false, version));

    let update: Change = |state| state.service.revision = revision_id(3);
    mock.state.lock().unwrap().conflicts = vec![None, Some(update)];
    let error = mock.confirm(&dialog).await.unwrap_err();
    assert_eq!(exit::from_error(&error), Exit::StalePlan, "{error}");
    assert!(last_update().dry_run);
}

#[tokio::test]
async fn two_confirmations_act_once() {
    let mock = MockCluster::start(MockState::schedule).await;
    let dialog = mock.show("run&service=shop_api").await.unwrap();
    let (first, second) = tokio::join!(mock.confirm(&dialog), mock.confirm(&dialog));
    assert_ne!(first.is_ok(), second.is_ok());
    assert_eq!(mock.state.lock().unwrap().service.live_set, 1);
}

#[tokio::test]
async fn reports_a_lost_quorum() {
    let mock = MockCluster::start(IDLE).await;
    let dialog = mock.show("drain&node=h1").await.unwrap();
    let mut status = Status::unavailable("no quorum");
    status
        .metadata_mut()
        .insert(shoal_proto::wire::NO_QUORUM_METADATA, 1.into());
    mock.state.lock().unwrap().failure = Some(status);
    let error = mock.confirm(&dialog).await.unwrap_err();
    assert_eq!(format!("{error:#}"), "nothing was done: no quorum");
    assert_eq!(exit::from_error(&error), Exit::NoManager);
}

#[tokio::test]
async fn explains_bad_input() {
    let mock = MockCluster::start(IDLE).await;
    for (action, expected) in [
        ("remove&service=shop_api", "unknown action \"remove\""),
        ("restart&service=", "needs the name of one"),
        ("restart&service=a&stack=b", "needs the name of one"),
        ("scale&service=shop_api", "invalid replicas \"\""),
        ("scale&service=shop_api&replicas=-1", "a whole number"),
        ("scale&service=shop_api&replicas=99999999999", "replicas"),
        ("scale&service=shop_api&replicas=1", "already has 1 replica"),
        ("promote&service=shop_api", "does not apply to service"),
        ("rollback&stack=shop&to=2", "revision 2\" does not apply"),
        ("rollback&service=shop_api&to=9", "shoal service history"),
    ] {
        let error = mock.show(action).await.expect_err(action).to_string();
        assert!(error.contains(expected), "{action}: {error}");
    }
}

#[test]
fn offers_only_the_actions_that_apply() {
    let starting: Change = |state| {
        state.release();
        state.service.release.as_mut().unwrap().phase = ReleasePhase::Starting;
    };
    let cases: [(Change, &str); 8] = [
        (IDLE, "scale restart rollback"),
        (MockState::update, "abort scale restart rollback"),
        (MockState::pause, "resume abort scale rollback"),
        (MockState::release, "promote abort scale rollback"),
        (starting, "abort scale rollback"),
        (MockState::schedule, "run rollback"),
        (|state| state.service.previous_revision = None, "scale restart"),
        (|state| state.service.removed_at = Some(Default::default()), ""),
    ];
    for (state, expected) in cases {
        let calls = offer::service_calls(&MockState::after(state).service);
        let verbs: Vec<String> = calls.iter().map(|call| call.verb().key()).collect();
        assert_eq!(verbs.join(" "), expected);
    }
}

#[test]
fn buttons_follow_the_role_and_its_stacks() {
    let buttons = |operator: &OperatorRow, stack, call| {
        ActionButtons::permitted(operator, ActionTarget::Service, "web", stack, vec![call]).to_string()
    };
    let (scoped, scale) = (operator("deployer", &["shop*"]), ActionCall::Scale(2));
    assert_eq!(submit(&buttons(&scoped, "shop-eu", scale)).replicas, Some(2));
    assert_eq!(buttons(&scoped, "billing", scale), "");
    assert_eq!(buttons(&scoped, "", scale), "");
    assert_eq!(buttons(&operator("viewer", &[]), "shop", scale), "");
    assert_eq!(buttons(&operator("deployer", &[]), "", ActionCall::Drain), "");
    assert!(buttons(&operator("admin", &[]), "", ActionCall::Drain).contains(">Drain<"));
}

#[tokio::test]
async fn a_viewer_is_denied_every_action() {
    for (state, action, _) in ACTIONS {
        let mut mock = MockCluster::start(state).await;
        let result = confirm(
            &mut mock.client,
            &operator("viewer", &[]),
            &request(action).unwrap(),
        )
        .await;
        assert_eq!(exit::from_error(&result.unwrap_err()), Exit::Denied, "{action}");
    }
}
