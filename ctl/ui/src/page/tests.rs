//! Tests of the pages' URLs, and of the parts that render without a manager. `tests/browser` covers whole pages.

use std::rc::Rc;

use askama::Template as _;
use serde_json::json;
use shoal_client::api::backup_target::BackupSeriesRow;
use shoal_client::api::usage::HostUsage;
use shoal_client::api::volume::VolumeRow;
use shoal_client::api::why::{Explanation, Fix};
use shoal_client::api::{ClusterStatus, NodeRow, ServiceRow, SpecNames, StackRow, TaskRow};
use shoal_client::view::service::{list_item, replicas_label};
use shoal_client::view::task::error_text;
use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, RevisionId, ServiceId, StackId, TaskId, VolumeId};
use shoal_proto::object::Meta;
use shoal_proto::object::backup::BackupSuccess;
use shoal_proto::object::health::{Health, HealthState, Problem};
use shoal_proto::object::job::{JobRun, JobRunState, JobRuns};
use shoal_proto::object::node::{Node, NodeDescription};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::release::{Release, ReleasePhase, ReleasePolicy, ReleaseStep, Strategy};
use shoal_proto::object::service::{
    Revision, SchedulingMode, ServiceSettings, ServiceSpec, SlotKey, TaskTemplate,
};
use shoal_proto::object::stack::{GitCommit, Stack, StackRevision};
use shoal_proto::object::task::{DesiredState, Task, TaskPlan, TaskState, TaskStatus};
use shoal_proto::object::update::{Approval, RolloutDirection};
use shoal_proto::spec::resources::Resources;
use shoal_proto::time::Timestamp;

use super::cell::path_of;
use super::overview::OverviewPage;
use super::problem::ProblemCard;
use super::revisions::{current_revision, intact_revision, revision_table};
use super::rollout::RolloutSection;
use super::runs::run_table;
use super::service_history::history_table;
use super::settings::SettingsSection;
use super::table::TableSection;
use super::tasks::{TaskOwner, task_tables};
use super::{Page, audit, node, render_missing, services, volumes};
use crate::logs::LogSource;
use crate::model::Snapshot;
use crate::values::Values;

const EPOCH: Timestamp = Timestamp::ZERO;

fn down(reason: &str) -> Health {
    HealthState::Down.with_reason(reason, EPOCH)
}

/// Returns a healthy cluster in which each service has ten tasks.
fn cluster(nodes: u128, services: u128) -> Snapshot {
    let status = ClusterStatus {
        id: String::new(),
        spec: Default::default(),
        version: 1,
        managers: Vec::new(),
        index: 1,
        age_ms: 0,
        nodes: (0, 0),
        services: 0,
        tasks_running: 0,
        tolerated_manager_failures: 0,
        warnings: Vec::new(),
        spare: None,
        autolock: false,
        encryption_wait: None,
        ca: Default::default(),
        level: 3,
        paused: None,
        health: Some(HealthState::Healthy.with_reason("", EPOCH)),
        problems: Vec::new(),
        quorum_lost: false,
        heartbeat_period_ms: 0,
    };
    let mut snapshot = Snapshot::new(status, Default::default());
    snapshot.nodes = (0..nodes).map(node_row).collect();
    snapshot.services = (0..services).map(service_row).collect();
    for number in 0..services * 10 {
        snapshot.put_task(task_row(number, number % nodes));
    }
    snapshot
}

fn node_row(number: u128) -> NodeRow {
    let mut node = Node {
        id: NodeId::new(EPOCH, number),
        meta: Meta::default(),
        plan: Default::default(),
        status: Default::default(),
    };
    node.status.description = Some(NodeDescription {
        hostname: format!("h{number}"),
        ..Default::default()
    });
    NodeRow {
        node,
        manager: None,
        is_self: false,
        tasks_running: 0,
        health: HealthState::Healthy.with_reason("", EPOCH),
        unreserved: Some(Default::default()),
        heartbeat_age_ms: None,
    }
}

fn service_row(number: u128) -> ServiceRow {
    let (old, new) = (RevisionId::new(EPOCH, 1), RevisionId::new(EPOCH, 2));
    let service = json!({
        "id": ServiceId::new(EPOCH, number), "meta": Meta::default(), "name": format!("web{number}"),
        "settings": ServiceSettings::default(), "setting_writers": {}, "revision": new, "last_revision_number": 2,
        "rollout": {
            "direction": "Update", "state": "Running", "from": old, "to": new, "started_at": 0, "failed_slots": 0,
        },
    });
    ServiceRow {
        service: serde_json::from_value(service).unwrap(),
        running: 10,
        desired: 10,
        completed: 0,
        image: "web:2".to_owned(),
        stack: String::new(),
        ipv6_addresses: Default::default(),
        status: Default::default(),
        release_left_ms: None,
        monitor_left_ms: None,
        lacks_standby: false,
        progress: None,
    }
}

fn task_row(number: u128, node: u128) -> TaskRow {
    let (service, slot) = (number / 10, SlotKey::Number(number as u64 % 10 + 1));
    let mut plan = TaskPlan::new(
        ServiceId::new(EPOCH, service),
        slot,
        RevisionId::new(EPOCH, 1),
        DesiredState::Running,
    );
    plan.node = Some(NodeId::new(EPOCH, node));
    let status = TaskStatus {
        state: TaskState::Running,
        ..Default::default()
    };
    TaskRow {
        task: Task {
            id: TaskId::new(EPOCH, number),
            meta: Meta::default(),
            plan,
            status,
        },
        service: format!("web{service}"),
        node: format!("h{node}"),
        image: "web:1".to_owned(),
        revision: 1,
        up_to_date: false,
        unacked_nodes: Vec::new(),
        unknown_since: None,
        writer_wait: None,
        takes_over_from: None,
        takeover_wait: None,
        progress: String::new(),
        host_ports: Vec::new(),
        role: Default::default(),
    }
}

/// Returns a stack whose revisions restore these, and give `web0` the revision of their own number.
fn stack_row(restores: &[Option<u64>]) -> StackRow {
    let revisions = restores
        .iter()
        .zip(1_u64..)
        .map(|(restores, number)| StackRevision {
            number,
            created_at: EPOCH,
            deployed_by: "ann".to_owned(),
            services: [(ServiceId::new(EPOCH, 0), RevisionId::new(EPOCH, number.into()))].into(),
            settings: Default::default(),
            names: Default::default(),
            restores: *restores,
            on_failure: Default::default(),
            outcome: None,
            commit: None,
        });
    StackRow {
        stack: Stack {
            id: StackId::new(EPOCH, 1),
            meta: Meta::default(),
            name: "shop".to_owned(),
            revisions: revisions.collect(),
            removed_at: None,
        },
        services: 1,
        health: Health::default(),
        drifted_services: Vec::new(),
    }
}

fn overview(snapshot: &Snapshot) -> String {
    OverviewPage::new(snapshot, Vec::new()).render().unwrap()
}

#[track_caller]
fn assert_in_order(html: &str, parts: &[&str]) {
    let mut rest = html;
    for part in parts {
        let Some((_, after)) = rest.split_once(part) else {
            panic!("{part:?} is missing or out of order in {html}");
        };
        rest = after;
    }
}

#[test]
fn a_link_leads_back_to_any_name() {
    let name = "a/b?c#d \"é%2F";
    assert_eq!(
        Page::parse(&path_of("node", name)),
        Some(Page::Node(name.to_owned()))
    );
    assert_eq!(Page::parse("/"), Some(Page::Overview));
    assert_eq!(
        Page::parse("/services/web/").unwrap().log_source(),
        Some(LogSource::Service("web"))
    );
    for path in ["", "/nodes", "/nodes/a/b", "/api/stream"] {
        assert_eq!(Page::parse(path), None, "{path}");
    }
}

#[test]
fn an_unknown_name_links_to_the_near_ones() {
    let html = render_missing("service", "web", ["shop_web"].iter()).unwrap();
    assert_in_order(&html, &["no service named", "<a href=\"/services/shop_web\">"]);
}

#[test]
fn a_problem_shows_its_fix_as_text_or_why_it_cannot() {
    let card = |why| {
        ProblemCard::new("node", "<b>h1", &down("<b>silent"))
            .with_explanation(why)
            .to_string()
    };
    let fix = Fix {
        description: "<b>start it".to_owned(),
        commands: vec!["<b>systemctl".to_owned()],
    };
    let html = card(Ok(Rc::new(Explanation {
        fixes: vec![fix],
        ..Default::default()
    })));
    assert_in_order(
        &html,
        &["<a href=\"/nodes/%3Cb%3Eh1\">", "silent", "start it", "systemctl"],
    );
    assert!(!html.contains("<b>"), "{html}");
    assert_in_order(
        &card(Err(anyhow::anyhow!("timed out"))),
        &["silent", "timed out", "shoal <!--flags-->why"],
    );
    let reason = ProblemCard::new("node", "h1", &down("see `shoal node ls`")).to_string();
    assert_in_order(&reason, &["see <code>shoal <!--flags-->node ls</code>"]);
}

#[test]
fn a_lost_quorum_is_a_problem() {
    let mut snapshot = cluster(2, 1);
    assert_in_order(
        &overview(&snapshot),
        &["No problems", ">h0</a>", ">web0</a>", "5 running"],
    );
    snapshot.status.quorum_lost = true;
    snapshot.status.health = Some(down("1 of 3 managers reachable"));
    assert_in_order(
        &overview(&snapshot),
        &["id=\"problems\"", "1 of 3 managers reachable"],
    );
}

#[test]
fn a_dead_manager_is_one_problem() {
    let mut snapshot = cluster(2, 0);
    let problems = [("manager", "h0"), ("manager", "h1"), ("node", "h0")].map(|(kind, name)| Problem {
        kind: kind.to_owned(),
        name: name.to_owned(),
        health: down(&format!("{kind} {name} failed")),
    });
    snapshot.status.problems = problems.into();
    let html = overview(&snapshot);
    assert_in_order(&html, &["manager h1 failed", "node h0 failed"]);
    assert!(!html.contains("manager h0 failed"), "{html}");
}

#[test]
fn a_problem_without_a_card_leads_to_its_fix() {
    let mut snapshot = cluster(1, 1);
    let problems = [("service", "web0"), ("backup", "db")].map(|(kind, name)| Problem {
        kind: kind.to_owned(),
        name: name.to_owned(),
        health: down("failed"),
    });
    snapshot.status.problems = problems.into();
    assert_in_order(
        &overview(&snapshot),
        &["href=\"/services/web0#problems\"", "backup status"],
    );
}

#[test]
fn a_large_cluster_has_small_pages_with_the_worst_first() {
    let mut snapshot = cluster(200, 1_000);
    snapshot.nodes[150].health = down("");
    snapshot.services[900].status.health = down("");
    let problem = |number| Problem {
        kind: "service".to_owned(),
        name: format!("web{number}"),
        health: down("no task runs"),
    };
    snapshot.status.problems = (0..500).map(problem).collect();
    let html = overview(&snapshot);
    assert_in_order(
        &html,
        &["300 more not shown", ">h150<", "50 running", ">h2<", ">h10<"],
    );
    assert!(html.len() < 250_000, "{} bytes", html.len());
    assert_in_order(
        &services::render(&snapshot, "").unwrap(),
        &[">web900<", ">web0<", "800 more not shown"],
    );
    assert_in_order(&services::render(&snapshot, "WEB999").unwrap(), &[">web999<"]);
}

#[test]
fn a_service_offers_its_other_revisions() {
    let mut snapshot = cluster(1, 1);
    snapshot.operator.role = "admin".to_owned();
    let revisions = [1_u8, 2].map(|number| Revision {
        id: RevisionId::new(EPOCH, number.into()),
        meta: Meta::default(),
        service: ServiceId::new(EPOCH, 0),
        number: number.into(),
        digest: Digest::of(&[number]),
        template: TaskTemplate::default().into(),
    });
    let html = history_table(&snapshot, &snapshot.services[0], &revisions).to_string();
    assert_in_order(&html, &["2 (current)", "10 tasks", "Roll back to revision 1"]);
    assert!(!html.contains("to revision 2"), "{html}");
}

#[test]
fn a_task_on_a_lost_node_is_not_shown_as_running() {
    let mut tasks = [task_row(0, 0), task_row(1, 1), task_row(2, 0)];
    tasks[1].unknown_since = Some(EPOCH);
    tasks[2].task.status.state = TaskState::Failed;
    let (current, ended) = task_tables(&cluster(2, 0), TaskOwner::Service("web0"), tasks.iter());
    assert_in_order(
        &current.to_string(),
        &[
            "web0.2",
            "<span class=\"badge unknown\">unknown<",
            "web0.1",
            ">running<",
        ],
    );
    assert_in_order(&ended.to_string(), &["web0.3", ">failed<"]);
}

#[test]
fn a_stack_shows_the_revision_that_runs_and_the_undone_ones() {
    let mut service = service_row(0);
    let rollout = service.service.rollout.as_mut().unwrap();
    (rollout.direction, rollout.from) = (RolloutDirection::Rollback, RevisionId::new(EPOCH, 2));
    let row = stack_row(&[None, None]);
    assert_eq!(intact_revision(&row.stack, &[]), Some(2));
    assert_eq!(intact_revision(&row.stack, &[service]), None);
    let (current, cell) = current_revision(&row.stack, Some(1)).unwrap();
    assert_eq!(current.number, 1);
    assert_in_order(&cell.to_string(), &["1", "revision 2 was rolled back"]);

    let html = revision_table(&cluster(1, 0), &stack_row(&[None, None, Some(1)]), Some(3)).to_string();
    assert_in_order(
        &html,
        &[
            "3 (current)",
            "data-key=\"2\"",
            "undone by revision 3",
            "data-key=\"1\"",
        ],
    );
}

#[test]
fn a_canary_shows_its_traffic_shares_and_steps() {
    let mut policy = ReleasePolicy::new(Strategy::Canary);
    policy.steps = [5, 20, 50]
        .map(|weight| ReleaseStep {
            weight,
            pause_ms: None,
        })
        .into();
    let mut row = service_row(0);
    row.service.release = Some(Box::new(Release {
        policy,
        other_set: 1,
        step: 1,
        weight: 20,
        phase: ReleasePhase::Observing,
        since: EPOCH,
        check_revision: None,
        check_passed_at: None,
    }));
    let (mut snapshot, mut kept) = (cluster(1, 1), task_row(0, 0));
    kept.task.plan.revision = RevisionId::new(EPOCH, 0);
    snapshot.put_task(kept);
    let html = RolloutSection::new(&snapshot, &row).unwrap().to_string();
    assert_in_order(
        &html,
        &[
            "step 2/3",
            "New",
            "20%",
            "Old",
            "80%",
            "10 tasks",
            "done: 5%",
            "now: 20%",
            "later: 50%",
        ],
    );
}

#[test]
fn a_stack_revision_shows_its_commit() {
    let (snapshot, mut row) = (cluster(1, 0), stack_row(&[None]));
    assert!(
        !revision_table(&snapshot, &row, Some(1))
            .to_string()
            .contains("Commit")
    );
    row.stack.revisions[0].commit = Some(GitCommit {
        id: "0123456789".repeat(4),
        is_dirty: true,
    });
    let html = revision_table(&snapshot, &row, Some(1)).to_string();
    assert_in_order(&html, &["Commit", "<code>012345678901-dirty</code>"]);
}

#[test]
fn a_backup_counts_only_for_the_node_that_it_came_from() {
    let source = NodeId::new(EPOCH, 1);
    let success = BackupSuccess {
        ended_at: EPOCH + 77,
        source: Some((VolumeId::new(EPOCH, 1), source)),
        ..Default::default()
    };
    let series = [BackupSeriesRow {
        volume: "db".to_owned(),
        target: String::new(),
        service: String::new(),
        method: String::new(),
        schedule: None,
        next_at: None,
        keep: 1,
        step: None,
        last_success: Some(success),
        last_failure: None,
        protection: None,
        health: Health::default(),
    }];
    let html = |node: NodeId, backups| {
        let volume = VolumeRow {
            name: "db".to_owned(),
            node_id: node.to_string(),
            ..Default::default()
        };
        volumes::volume_table(TableSection::default(), &[volume], backups).to_string()
    };
    assert_in_order(&html(source, Some(&series[..])), &["data-ms=\"77\""]);
    assert_in_order(&html(NodeId::new(EPOCH, 2), Some(&series[..])), &[">none<"]);
    assert_in_order(&html(source, None), &[">unknown<"]);
}

#[test]
fn audit_filters_skip_empty_fields_and_reject_a_bad_time() {
    let query = |url| match Page::parse(url) {
        Some(Page::Audit(query)) => audit::audit_query(&query),
        page => panic!("{page:?}"),
    };
    let valid = query("/audit?operator=&action=service+rm&since=&until=5&other=x").unwrap();
    assert_eq!(valid.filters, ["action=service rm"]);
    assert_eq!((valid.since_ms, valid.until_ms), (0, 5_000));
    assert!(query("/audit?since=soon").is_err());

    let day = query("/audit?since=2026-12-01&until=2026-12-01").unwrap();
    assert_eq!(day.until_ms - day.since_ms, 86_399_999);
    let instant = query("/audit?since=2026-12-01T10:30&until=2026-12-01T10:30").unwrap();
    assert_eq!(instant.until_ms, instant.since_ms);
}

#[test]
fn the_overview_links_a_rollout_that_waits_for_an_operator() {
    let mut snapshot = cluster(1, 2);
    snapshot.services[1].service.rollout.as_mut().unwrap().approval = Approval::Pending;
    assert_in_order(&overview(&snapshot), &[">web1</a>", "waits for approval"]);
}

#[test]
fn confidential_values_reach_the_page_only_on_request() {
    let mut spec = ServiceSpec {
        name: "web".to_owned(),
        settings: ServiceSettings::default(),
        template: TaskTemplate::default(),
    };
    spec.template.container.env = vec!["KEY=<hunter2>".to_owned()];
    spec.template.container.command = Some(vec!["--password=hunter2".to_owned()]);
    spec.template.container.user = Some("nobody".to_owned());
    let html = |values| SettingsSection::new(&spec, &SpecNames::default(), values).to_string();
    assert_in_order(
        &html(Values::Hidden),
        &[
            "environment.KEY",
            "hidden",
            "nobody",
            "/services/web?values=shown",
        ],
    );
    assert!(!html(Values::Hidden).contains("hunter2"));
    assert_in_order(&html(Values::Shown), &["&#60;hunter2&#62;", "Hide the values"]);
}

#[test]
fn host_shows_its_usage_beside_the_reservations() {
    let cores = |count: u64| Resources {
        nano_cpus: count * 1_000_000_000,
        ..Resources::default()
    };
    let used = HostUsage {
        nano_cpus: 250_000_000,
        ..HostUsage::default()
    };
    let html = node::host_table(TableSection::default(), &used, &cores(4), &cores(3)).to_string();
    assert_in_order(&html, &["CPU cores", "0.25", "1.00", "4.00"]);
}

#[test]
fn running_tasks_are_unknown_without_a_quorum() {
    let mut snapshot = cluster(1, 1);
    (snapshot.status.quorum_lost, snapshot.status.tasks_running) = (true, 10);
    let html = OverviewPage::new(&snapshot, Vec::new()).render().unwrap();
    assert_in_order(
        &html,
        &["Tasks running", "unknown", "10 when the quorum was lost"],
    );
}

#[test]
fn a_completed_job_does_not_look_like_a_failure() {
    let mut job = service_row(1);
    assert_eq!(replicas_label(&job), "10/10");
    job.service.settings.mode = SchedulingMode::GlobalJob;
    (job.running, job.desired, job.completed) = (1, 2, 1);
    assert_eq!(replicas_label(&job), "1/2 completed, 1 running");
    (job.running, job.completed) = (0, 2);
    assert_eq!(replicas_label(&job), "2/2 completed");
    assert_eq!(list_item(&job).data["Replicas"], "0/2 (2/2 completed)");

    let mut row = task_row(1, 1);
    row.task.status.state = TaskState::Complete;
    row.task.status.reason = Some(Box::new(Reason::TaskEnded {
        exit_code: Some(0),
        message: String::new(),
    }));
    assert_eq!(error_text(&row), "");
}

#[test]
fn a_scheduled_job_lists_its_runs_with_their_tasks() {
    let (mut snapshot, mut job, mut task) = (cluster(1, 0), service_row(0).service, task_row(0, 0));
    assert_eq!(run_table(&snapshot, &job).to_string().trim(), "");
    task.task.plan.replica_set = 1;
    snapshot.put_task(task);
    let run = |number: Option<u64>, instants, state| JobRun {
        number,
        at: EPOCH,
        instants,
        state,
        duration_ms: number.map(|_| 1_500),
        reason: None,
    };
    job.runs = Some(Box::new(JobRuns {
        history: vec![
            run(Some(1), 0, JobRunState::Failed),
            run(None, 2, JobRunState::Skipped),
        ],
        ..JobRuns::default()
    }));
    assert_in_order(
        &run_table(&snapshot, &job).to_string(),
        &[
            ">skipped<",
            "2 times",
            ">failed<",
            "manual",
            "2s",
            "href=\"/tasks/",
        ],
    );
}
