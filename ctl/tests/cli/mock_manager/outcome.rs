//! Tests that exit code 0 means that every service of a command works, also if the deploy's record has converged.

use shoal_proto::object::health::HealthState;
use shoal_proto::object::service::{IngressPort, SchedulingMode, Service, ServiceSpec};

use super::backup::assert_exit;
use super::*;

const ROLLOUT_FAILED: i32 = 5;
const REDEPLOY: &str =
    "stack deploy --resolve-image never --timeout 20s --crash-timeout 1s -c compose.yaml shop";
const WAIT: &str = "stack wait --timeout 20s --crash-timeout 1s shop";

/// The stack's only service, `shop_api`, and the failure that its converged deploy has recorded since.
struct Shop {
    service: Service,
    health: HealthState,
    task: TaskState,
    late_failure: Option<Reason>,
}

impl Shop {
    fn new(health: HealthState, task: TaskState) -> Self {
        let mut listing = wire::ListServicesResponse::decode(services().as_slice()).expect("a listing");
        let service = listing.services.remove(0).service.expect("a service");
        Self {
            service: service.try_into().expect("a valid service"),
            health,
            task,
            late_failure: None,
        }
    }

    /// Runs a command. A deploy changes nothing.
    async fn run(&self, command: &str) -> Output {
        let mut converged = revision(2, 2);
        converged.outcome = Some(DeployOutcome {
            state: DeployState::Converged,
            since: Timestamp::ZERO,
            failure: self
                .late_failure
                .clone()
                .map(|reason| ("shop_api".to_owned(), reason)),
        });
        let running = u64::from(self.task == TaskState::Running);
        let row = wire::ServiceRow {
            service: Some((&self.service).into()),
            desired_tasks: self.service.settings.mode.scale().unwrap_or_default(),
            running_tasks: running,
            status: Some(wire::ServiceHealth {
                health: Some(self.health.with_reason("its reason", Timestamp::ZERO).into()),
                updated_slots: running,
                ..wire::ServiceHealth::default()
            }),
            ..wire::ServiceRow::default()
        };
        let listing = wire::ListServicesResponse {
            services: vec![row],
            index: 1,
        };
        let task = (!self.service.is_stopped()).then_some(self.task);
        run(command, move |method| match method {
            "DeployStack" => Ok(deployed_service("unchanged")),
            "GetStack" => Ok(stack(std::slice::from_ref(&converged))),
            "ListServices" => Ok(listing.encode_to_vec()),
            "ListTasks" => Ok(task.map(tasks).unwrap_or_default()),
            _ => Ok(Vec::new()),
        })
        .await
    }
}

#[tokio::test]
async fn unchanged_service_decides_the_exit_code_by_its_health() {
    for (health, task, code, message) in [
        (HealthState::Healthy, TaskState::Running, 0, "converged"),
        (
            HealthState::Down,
            TaskState::Pending,
            ROLLOUT_FAILED,
            "unchanged service shop_api is down: its reason",
        ),
        (
            HealthState::Degraded,
            TaskState::Running,
            ROLLOUT_FAILED,
            "shop_api is degraded: its reason",
        ),
    ] {
        let shop = Shop::new(health, task);
        let (deployed, waited) = tokio::join!(shop.run(REDEPLOY), shop.run(WAIT));
        assert_exit(&deployed, code, message);
        assert_exit(&waited, code, message);
    }
}

#[tokio::test]
async fn update_that_stays_paused_fails_a_deploy() {
    let mut shop = Shop::new(HealthState::Paused, TaskState::Running);
    let rollout = json!({
        "direction": "Update",
        "state": "Paused",
        "from": RevisionId::new(Timestamp::ZERO, 1).to_string(),
        "to": shop.service.revision.to_string(),
        "started_at": 0,
        "failed_slots": 0,
        "reason": Reason::Operator("paused by ann".to_owned()),
    });
    shop.service.rollout = serde_json::from_value(rollout).unwrap();
    assert_exit(
        &shop.run(REDEPLOY).await,
        ROLLOUT_FAILED,
        "service update --resume shop_api",
    );
    assert_exit(
        &shop.run(WAIT).await,
        ROLLOUT_FAILED,
        "shop_api is paused: paused by ann",
    );
}

#[tokio::test]
async fn wait_fails_for_a_stopped_service() {
    let mut shop = Shop::new(HealthState::Stopped, TaskState::Shutdown);
    shop.service.settings.mode = SchedulingMode::Replicated { replicas: 0 };
    shop.service.stopped_replicas = Some(1);
    assert_exit(&shop.run(WAIT).await, ROLLOUT_FAILED, "shoal stack start shop");
}

#[tokio::test]
async fn late_failure_shows_in_the_history_and_fails_a_wait() {
    let mut shop = Shop::new(HealthState::Healthy, TaskState::Running);
    shop.late_failure = Some(Reason::Other("exit code 3".to_owned()));
    let first_deploy = shop.run(WAIT).await;
    assert_exit(&first_deploy, ROLLOUT_FAILED, "shop_api: exit code 3");
    assert!(!String::from_utf8_lossy(&first_deploy.stderr).contains("undo it"));
    shop.service.previous_revision = Some(RevisionId::new(Timestamp::ZERO, 1));
    let failure = "shop_api: exit code 3; undo it with `shoal service rollback shop_api`";
    assert_exit(&shop.run(WAIT).await, ROLLOUT_FAILED, failure);
    let history = lines(&shop.run("stack history --format json shop").await);
    assert_eq!(
        [&history[0]["Status"], &history[0]["Failure"]],
        ["failed later", failure]
    );
}

#[tokio::test]
async fn wait_after_a_rollback_leaves_out_only_the_job_that_it_did_not_run() {
    for (kept_image, code, message) in [
        ("migrate:2", 0, "not waiting for shop_api"),
        ("migrate:1", ROLLOUT_FAILED, "shop_api is down"),
    ] {
        let mut rollback = revision(3, 2);
        rollback.restores = Some(1);
        rollback.outcome = Some(DeployOutcome {
            state: DeployState::Converged,
            since: Timestamp::ZERO,
            failure: None,
        });
        let mut listing = wire::ListServicesResponse::decode(services().as_slice()).expect("a listing");
        listing.services[0].status = Some(wire::ServiceHealth {
            health: Some(HealthState::Down.with_reason("it failed", Timestamp::ZERO).into()),
            ..wire::ServiceHealth::default()
        });
        let reads = AtomicUsize::new(0);
        let output = run(WAIT, move |method| match method {
            "GetStack" => Ok(stack(&[revision(1, 1), revision(2, 2), rollback.clone()])),
            "GetStackRevision" => {
                let mut spec = ServiceSpec {
                    name: "shop_api".to_owned(),
                    settings: Default::default(),
                    template: Default::default(),
                };
                // The CLI reads the restored revision first.
                let image = ["migrate:1", kept_image][reads.fetch_add(1, Ordering::Relaxed)];
                image.clone_into(&mut spec.template.container.image);
                let detail = wire::StackRevisionDetail {
                    revision: Some((&rollback).into()),
                    services: vec![(&spec).into()],
                    ..wire::StackRevisionDetail::default()
                };
                Ok(detail.encode_to_vec())
            }
            "ListServices" => Ok(listing.encode_to_vec()),
            "ListTasks" => Ok(tasks(TaskState::Pending)),
            _ => Ok(Vec::new()),
        });
        assert_exit(&output.await, code, message);
    }
}

#[tokio::test]
async fn plan_and_result_name_a_service_that_left_the_file() {
    // The file has only the service `web`.
    let mut shop = Shop::new(HealthState::Healthy, TaskState::Running);
    shop.service.settings.ingress_ports = vec![IngressPort::tcp(8080, 80)];
    let warning =
        "service shop_api is not in the file, but keeps publishing port 8080: remove it with --prune";
    for (flags, is_named) in [
        ("", true),
        (" --dry-run", true),
        (" --prune", false),
        (" --only web", false),
    ] {
        let output = shop.run(&format!("{REDEPLOY}{flags}")).await;
        assert_exit(&output, 0, "");
        assert_eq!(
            String::from_utf8_lossy(&output.stderr).contains(warning),
            is_named,
            "{flags}"
        );
    }
}
