//! Tests of the volume commands on host paths and anonymous volumes, and of the search for a host path's files.

use shoal_proto::object::data::{DataMount, Storage};
use shoal_proto::object::task::TaskState;
use shoal_proto::{level, wire};
use tonic::{Code, Status};

use super::bulk_agent::{FakeDisk, disk, run_fake_agent};
use super::operators::{Control, assert_fails, local_admin, named_operator, new_request_id};
use super::volume::{wait_for_placement, web_with_mount, web_with_volume};
use super::{FakeAgent, TEST_TIMEOUT, task_report, web_spec};
use crate::tests::fixture::TestManager;

const PATH: &str = "/srv/db";
const NAME: &str = "shop:/srv/db";

/// Starts `host1`, `host2` and so on. Each has [`PATH`] with files of that time, empty for 0, or not at all.
async fn hosts(fixture: &TestManager, times: &[Option<u64>]) -> Vec<FakeDisk> {
    let mut disks = Vec::new();
    for (number, time) in (1..).zip(times) {
        let disk = disk(&[]);
        if let Some(time) = time {
            set_files(&disk, *time);
        }
        let agent = FakeAgent::join(fixture, &format!("host{number}")).await;
        tokio::spawn(run_fake_agent(agent, disk.clone()));
        disks.push(disk);
    }
    disks
}

fn set_files(disk: &FakeDisk, time: u64) {
    disk.lock()
        .unwrap()
        .entry(PATH.to_owned())
        .or_default()
        .created_at_ms = time;
}

fn with_path() -> wire::ServiceSpec {
    web_with_mount(wire::mount::Kind::Bind(wire::BindMount {
        source: PATH.to_owned(),
        create: true,
        ..wire::BindMount::default()
    }))
}

/// Deploys the stack `shop` with one service, and returns the warnings about data.
async fn deploy(control: &mut Control, mut service: wire::ServiceSpec) -> Result<Vec<String>, Status> {
    "shop_db".clone_into(&mut service.name);
    let request = wire::DeployStackRequest {
        request_id: new_request_id(),
        spec: Some(wire::StackSpec {
            name: "shop".to_owned(),
            services: vec![service],
            ..wire::StackSpec::default()
        }),
        ..wire::DeployStackRequest::default()
    };
    let mut warnings = control.deploy_stack(request).await?.into_inner().warnings;
    warnings.retain(|warning| warning.contains(PATH));
    Ok(warnings)
}

async fn scale(control: &mut Control, replicas: u64) {
    let request = wire::ScaleServicesRequest {
        request_id: new_request_id(),
        scales: vec![wire::Scale {
            r#ref: "shop_db".to_owned(),
            replicas,
        }],
    };
    control.scale_services(request).await.unwrap();
}

/// Lists the records as `NAME NODE SERVICES STACK`.
async fn records(control: &mut Control) -> Vec<String> {
    let listing = control.list_volumes(wire::ListVolumesRequest::default()).await;
    let rows = listing
        .unwrap()
        .into_inner()
        .volumes
        .into_iter()
        .filter(|row| row.known.is_some());
    rows.map(|row| [row.name, row.hostname, row.service_name, row.stack_name].join(" "))
        .collect()
}

async fn remove(control: &mut Control, name: &str) -> Result<tonic::Response<wire::Done>, Status> {
    let request = wire::RemoveVolumeRequest {
        request_id: new_request_id(),
        name: name.to_owned(),
        node: String::new(),
    };
    control.remove_volume(request).await
}

fn choice(node: &str, from: &str, empty: bool) -> wire::UseVolumesRequest {
    wire::UseVolumesRequest {
        request_id: new_request_id(),
        names: vec![NAME.to_owned()],
        node: node.to_owned(),
        from: from.to_owned(),
        empty,
    }
}

fn move_request(name: &str) -> wire::MoveVolumesRequest {
    wire::MoveVolumesRequest {
        request_id: new_request_id(),
        names: vec![name.to_owned()],
        to: "host2".to_owned(),
        ..wire::MoveVolumesRequest::default()
    }
}

#[tokio::test]
async fn a_service_starts_on_the_node_with_its_files_and_keeps_them() {
    let fixture = TestManager::init().await;
    let mut control = local_admin(&fixture).await;
    hosts(&fixture, &[Some(0), None, Some(5)]).await;
    assert_eq!(deploy(&mut control, with_path()).await.unwrap(), [""; 0]);
    assert_eq!(wait_for_placement(&mut control).await, "host3");
    assert_eq!(records(&mut control).await, ["shop:/srv/db host3 shop_db shop"]);

    let refused = Code::FailedPrecondition;
    assert_fails(
        remove(&mut control, NAME).await,
        refused,
        &["host path /srv/db", "in use by task"],
    );
    let remedy = ["is a host path", "shoal volume use --node NODE shop:/srv/db"];
    assert_fails(control.move_volumes(move_request(NAME)).await, refused, &remedy);
    let backup = wire::BackupVolumeRequest {
        name: NAME.to_owned(),
        ..Default::default()
    };
    assert_fails(control.backup_volume(backup).await, refused, &remedy);
    let start = wire::RestoreVolumeStart {
        name: NAME.to_owned(),
        ..Default::default()
    };
    let up = wire::RestoreVolumeUp {
        message: Some(wire::restore_volume_up::Message::Start(start)),
    };
    assert_fails(
        control.restore_volume(futures::stream::iter([up])).await,
        refused,
        &remedy,
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn the_newest_files_win_until_an_operator_chooses_others() {
    let fixture = TestManager::init().await;
    let mut control = local_admin(&fixture).await;
    hosts(&fixture, &[Some(5), Some(9), Some(0), None]).await;
    let warnings = deploy(&mut control, with_path()).await.unwrap();
    assert!(
        warnings[0].contains("`shoal volume use --node host1 shop:/srv/db`"),
        "{warnings:?}"
    );
    assert_eq!(wait_for_placement(&mut control).await, "host2");

    for (node, empty, problem) in [
        ("host4", true, "has no path"),
        ("host3", false, "is empty"),
        ("host1", true, "omit --empty"),
    ] {
        assert_fails(
            control.use_volumes(choice(node, "", empty)).await,
            Code::FailedPrecondition,
            &[problem],
        );
    }
    control.use_volumes(choice("host3", "", true)).await.unwrap();
    let lost = fixture
        .manager
        .store
        .state()
        .volumes()
        .next()
        .unwrap()
        .node
        .to_string();
    let removal = wire::RemoveNodeRequest {
        request_id: new_request_id(),
        r#ref: lost.clone(),
        force: true,
        ..Default::default()
    };
    let warnings = control.remove_node(removal).await.unwrap().into_inner().warnings;
    assert!(
        warnings.concat().contains("without its host path /srv/db"),
        "{warnings:?}"
    );
    control.use_volumes(choice("host1", &lost, false)).await.unwrap();
    assert_eq!(records(&mut control).await, ["shop:/srv/db host1 shop_db shop"]);
    fixture.manager.stop().await;
}

#[tokio::test]
async fn a_forgotten_path_keeps_its_files_and_is_looked_for_at_the_next_start() {
    let fixture = TestManager::init().await;
    let mut control = local_admin(&fixture).await;
    let disks = hosts(&fixture, &[Some(5), None]).await;
    let mut idle = with_path();
    let settings = shoal_proto::object::service::ServiceSettings {
        mode: shoal_proto::object::service::SchedulingMode::Replicated { replicas: 0 },
        ..Default::default()
    };
    idle.settings = Some((&settings).into());
    deploy(&mut control, idle).await.unwrap();
    let mut deployer = named_operator(&fixture, "ann", "deployer", &["shop"]).await;
    assert_fails(
        remove(&mut deployer, NAME).await,
        Code::PermissionDenied,
        &["--allow path:/srv/db"],
    );
    remove(&mut control, NAME).await.unwrap();
    assert_eq!(records(&mut control).await, [""; 0]);
    assert!(disks[0].lock().unwrap().contains_key(PATH));

    set_files(&disks[1], 9);
    scale(&mut control, 1).await;
    assert_eq!(wait_for_placement(&mut control).await, "host2");
    fixture.manager.stop().await;
}

#[tokio::test]
async fn a_hung_path_stops_a_deploy_and_a_deployer_without_the_grant_does_not_learn_of_it() {
    let fixture = TestManager::init().await;
    let disks = hosts(&fixture, &[None, Some(5)]).await;
    "hung".clone_into(&mut disks[1].lock().unwrap().get_mut(PATH).unwrap().driver);
    let mut deployer = named_operator(&fixture, "ann", "deployer", &["shop"]).await;
    let denied = deploy(&mut deployer, with_path()).await.unwrap_err();
    assert_eq!(denied.code(), Code::PermissionDenied, "{denied:?}");
    let error = deploy(&mut local_admin(&fixture).await, with_path())
        .await
        .unwrap_err();
    assert!(
        error
            .message()
            .contains("host path /srv/db: no response from host2"),
        "{error:?}"
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn an_anonymous_volume_belongs_to_the_stack_of_its_service() {
    let fixture = TestManager::init().await;
    let mut control = local_admin(&fixture).await;
    let name = "ab".repeat(32);
    let mut agent = FakeAgent::join(&fixture, "host1").await;
    deploy(&mut control, web_spec()).await.unwrap();
    let task = agent.next_assignments().await.tasks[0].task.clone().unwrap().id;
    let (up, disk) = (agent.up.clone(), disk(&[&name]));
    tokio::spawn(run_fake_agent(agent, disk.clone()));
    let report = async |state, storage| {
        let mount = DataMount {
            destination: "/data".to_owned(),
            source: name.clone(),
            storage,
        };
        let mut report = task_report(&task, state);
        report.status.as_mut().unwrap().mounts = vec![(&mount).into()];
        let message = Some(wire::session_up::Message::Reports(wire::TaskReports {
            reports: vec![report],
        }));
        up.send(wire::SessionUp { message }).await.unwrap();
    };
    report(wire::TaskState::Running, Storage::Untouched).await;
    let store = &fixture.manager.store;
    let reported = store.wait_for(|state| state.tasks().next()?.status.mounts.first().map(drop));
    tokio::time::timeout(TEST_TIMEOUT, reported).await.unwrap();
    let listing = control.list_volumes(wire::ListVolumesRequest::default()).await;
    let row = listing.unwrap().into_inner().volumes.remove(0);
    assert_eq!((row.known, row.service_name.as_str()), (None, "shop_db"));

    report(wire::TaskState::Running, Storage::Written).await;
    let recorded = store.wait_for(|state| state.volumes().next().map(drop));
    tokio::time::timeout(TEST_TIMEOUT, recorded).await.unwrap();
    assert_eq!(
        records(&mut control).await,
        [format!("{name} host1 shop_db shop")]
    );

    let mut owner = named_operator(&fixture, "ann", "deployer", &["shop"]).await;
    let mut other = named_operator(&fixture, "bob", "deployer", &["billing"]).await;
    let mut unlimited = named_operator(&fixture, "cy", "deployer", &[]).await;
    assert_fails(
        remove(&mut owner, &name).await,
        Code::FailedPrecondition,
        &["in use by task"],
    );
    assert_fails(
        remove(&mut other, &name).await,
        Code::PermissionDenied,
        &["stack shop"],
    );
    let mounted = unlimited
        .create_service(super::create_request(1, web_with_volume(&name)))
        .await;
    assert_fails(mounted, Code::PermissionDenied, &["stack shop"]);

    scale(&mut control, 0).await;
    report(wire::TaskState::Shutdown, Storage::Written).await;
    let deleted = store.wait_for(|state| state.tasks().next().is_none().then_some(()));
    tokio::time::timeout(TEST_TIMEOUT, deleted).await.unwrap();
    remove(&mut owner, &name).await.unwrap();
    assert!(disk.lock().unwrap().is_empty());
    fixture.manager.stop().await;
}

/// Deploys `service` on `host1` with `disk`, and returns the ID of its task once that runs.
async fn run_on(fixture: &TestManager, disk: &FakeDisk, service: wire::ServiceSpec) -> String {
    let agent = FakeAgent::join(fixture, "host1").await;
    let (up, store) = (agent.up.clone(), &fixture.manager.store);
    tokio::spawn(run_fake_agent(agent, disk.clone()));
    deploy(&mut local_admin(fixture).await, service).await.unwrap();
    let placed = store.wait_for(|state| Some(state.tasks().find(|task| task.plan.node.is_some())?.id));
    let task = tokio::time::timeout(TEST_TIMEOUT, placed)
        .await
        .unwrap()
        .to_string();
    let message = Some(wire::session_up::Message::Reports(wire::TaskReports {
        reports: vec![task_report(&task, wire::TaskState::Running)],
    }));
    up.send(wire::SessionUp { message }).await.unwrap();
    let runs = store.wait_for(|state| {
        let is_running = state.tasks().any(|task| task.status.state == TaskState::Running);
        (is_running && state.volumes().all(|volume| !volume.is_unused)).then_some(())
    });
    tokio::time::timeout(TEST_TIMEOUT, runs).await.unwrap();
    task
}

#[tokio::test]
async fn data_is_replaced_only_by_a_volume_or_by_files_that_a_node_has() {
    for (next, entry) in [(web_with_volume("new"), "new"), (with_path(), PATH)] {
        let fixture = TestManager::init().await;
        let (mut control, host) = (local_admin(&fixture).await, disk(&[]));
        run_on(&fixture, &host, web_with_volume("old")).await;
        let refused = deploy(&mut control, next.clone()).await;
        assert_fails(
            refused,
            Code::FailedPrecondition,
            &["keeps /data in volume old", entry],
        );
        host.lock()
            .unwrap()
            .extend(disk(&[entry]).lock().unwrap().clone());
        set_files(&host, 5);
        deploy(&mut control, next).await.unwrap();
        fixture.manager.stop().await;
    }
}

#[tokio::test]
async fn a_task_with_an_anonymous_volume_ends_only_after_the_upgrade() {
    let fixture = TestManager::init().await;
    fixture
        .change_cluster(|cluster| cluster.level = level::FOURTH)
        .await;
    let name = "ab".repeat(32);
    let (mut control, host) = (local_admin(&fixture).await, disk(&[&name]));
    let task_id = run_on(&fixture, &host, web_spec()).await;
    host.lock().unwrap().get_mut(&name).unwrap().users = vec![wire::VolumeUser {
        task_id,
        writes: true,
        destination: "/db".to_owned(),
        ..wire::VolumeUser::default()
    }];
    let restart = || wire::RestartStackRequest {
        request_id: new_request_id(),
        r#ref: "shop".to_owned(),
        ..Default::default()
    };
    let stop = wire::ScaleServicesRequest {
        request_id: new_request_id(),
        scales: vec![wire::Scale {
            r#ref: "shop_db".to_owned(),
            replicas: 0,
        }],
    };
    let (code, advice) = (
        Code::FailedPrecondition,
        ["shop_db keeps /db", "upgrade --finish"],
    );
    assert_fails(control.restart_stack(restart()).await, code, &advice);
    assert_fails(control.scale_services(stop).await, code, &advice);
    assert_fails(
        deploy(&mut control, web_with_volume("other")).await,
        code,
        &advice,
    );
    deploy(&mut control, web_spec()).await.unwrap();
    fixture
        .change_cluster(|cluster| cluster.level = level::CURRENT)
        .await;
    control.restart_stack(restart()).await.unwrap();
    fixture.manager.stop().await;
}

#[tokio::test]
async fn a_move_stops_no_task_before_its_destination_has_the_image() {
    let fixture = TestManager::init().await;
    let mut control = local_admin(&fixture).await;
    let disks = [disk(&["db"]), disk(&["offline"])];
    for (name, disk) in ["host1", "host2"].into_iter().zip(&disks) {
        tokio::spawn(run_fake_agent(
            FakeAgent::join(&fixture, name).await,
            disk.clone(),
        ));
    }
    deploy(&mut control, web_with_volume("db")).await.unwrap();
    assert_eq!(wait_for_placement(&mut control).await, "host1");
    let refused = control.move_volumes(move_request("db")).await;
    assert_fails(
        refused,
        Code::FailedPrecondition,
        &["nothing was moved", "nginx:1.27"],
    );
    assert!(
        fixture
            .manager
            .store
            .state()
            .volumes()
            .all(|volume| volume.relocation.is_none())
    );

    disks[1].lock().unwrap().clear();
    control.move_volumes(move_request("db")).await.unwrap();
    assert!(disks[1].lock().unwrap().contains_key("nginx:1.27"));
    fixture.manager.stop().await;
}
