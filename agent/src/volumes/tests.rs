//! Tests of volume backup, restore, removal and cleanup against the fake Engine. It stores a volume as opaque
//! bytes, and keeps a restored backup compressed.
//!
//! A backup is a gzip stream followed by a checksum trailer. A restore unpacks it into a labelled staging
//! volume and then swaps that with the target. As a hook, `exit N` prints `out` and `err` and exits with code
//! N, and `sleep` never exits.

use std::assert_matches;
use std::io::Read as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use shoal_proto::backup::TrailerError;
use shoal_proto::object::task::DesiredState;
use shoal_proto::spec::container::{Mount, MountKind};
use tokio::sync::mpsc;

use super::{
    BackupHooks, Fidelity, LiveBackup, ReplacePolicy, SizeMode, VolumeError, backup, backup_with_hooks, list,
    remove, restore, sweep,
};
use crate::engine::fake::{FakeCall, FakeCore, FakeEngine};
use crate::engine::{
    ContainerPlan, Engine, EngineError, LABEL_CLUSTER, LABEL_STAGED, LOCAL_DRIVER, VolumePlan,
};
use crate::task::plan::{Networks, plan};
use crate::testing::{IMAGE, assigned, cluster, test_node_info};

/// Returns the plan of a task container that mounts the volume `db`.
fn plan_with_volume(n: u64) -> ContainerPlan {
    let mut task = assigned(n, DesiredState::Running);
    let template = std::sync::Arc::make_mut(&mut task.template);
    template.container.mounts = vec![Mount {
        destination: "/data".to_owned(),
        read_only: false,
        kind: MountKind::volume("db"),
    }];
    plan(&task, &Networks::new(), &test_node_info()).unwrap()
}

/// Returns an Engine whose volume `db` holds `files`.
fn engine_with_volume(files: &[u8]) -> FakeEngine {
    let engine = FakeEngine::new(FakeCore::new(&[IMAGE]));
    engine.with(|core| core.put_files("db", files));
    engine
}

/// Starts a container of task `n` that mounts the volume `db`, and returns its id.
async fn start_task(engine: &FakeEngine, n: u64) -> String {
    let container = engine.create(&plan_with_volume(n)).await.unwrap();
    engine.start(&container).await.unwrap();
    container
}

/// Backs up the volume `db`, and returns the backup file.
async fn take_backup(engine: &FakeEngine, live: LiveBackup) -> Result<Vec<u8>, VolumeError> {
    let (sender, mut receiver) = mpsc::channel(1);
    let saving = backup(engine, cluster(), ("db", live), sender);
    let mut file = Vec::new();
    let receiving = async {
        while let Some(chunk) = receiver.recv().await {
            file.extend(chunk);
        }
    };
    let (saved, ()) = tokio::join!(saving, receiving);
    saved.map(|_| file)
}

/// Restores `file` into the volume `name`, in small chunks of an arbitrary size.
async fn restore_from(
    engine: &FakeEngine,
    name: &str,
    replace: ReplacePolicy,
    file: &[u8],
) -> Result<(), VolumeError> {
    let (sender, receiver) = mpsc::channel(1);
    let sending = async move {
        for chunk in file.chunks(777) {
            if sender.send(Bytes::copy_from_slice(chunk)).await.is_err() {
                return;
            }
        }
    };
    let restoring = restore(engine, cluster(), (name, replace), Fidelity::BestEffort, receiver);
    tokio::join!(restoring, sending).0.map(drop)
}

async fn volume_names(engine: &FakeEngine) -> Vec<String> {
    let all = engine.volumes(cluster(), LOCAL_DRIVER).await.unwrap().into_iter();
    all.map(|volume| volume.plan.name).collect()
}

fn decompress(file: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    flate2::read::MultiGzDecoder::new(file)
        .read_to_end(&mut out)
        .unwrap();
    out
}

/// Returns incompressible data that spans several chunks.
fn files() -> Vec<u8> {
    let mut state = 1_u32;
    let mut next = || {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        state.to_be_bytes()[0]
    };
    (0..200_000).map(|_| next()).collect()
}

#[tokio::test]
async fn restores_a_backup_under_another_name() {
    let engine = FakeEngine::new(FakeCore::new(&[IMAGE]));
    let plan = VolumePlan {
        name: "db".to_owned(),
        labels: [("kind".to_owned(), "data".to_owned())].into(),
        ..VolumePlan::default()
    };
    engine.ensure_volume(&plan).await.unwrap();
    engine.with(|core| core.put_files("db", &files()));
    let file = take_backup(&engine, LiveBackup::Forbidden).await.unwrap();
    assert_eq!(
        decompress(&file),
        files(),
        "the backup is a standard gzip stream, even with its trailer"
    );
    restore_from(&engine, "copy", ReplacePolicy::Forbidden, &file)
        .await
        .unwrap();
    assert_eq!(
        decompress(&engine.with(|core| core.files("copy").unwrap().to_vec())),
        files()
    );
    let names: Vec<String> = list(&engine, cluster(), SizeMode::Skip)
        .await
        .unwrap()
        .volumes
        .into_iter()
        .map(|(volume, _)| volume.plan.name)
        .collect();
    assert_eq!(names, ["copy", "db"], "no staging volume remains");
    let labelled = engine.volumes(cluster(), LOCAL_DRIVER).await.unwrap();
    assert_eq!(labelled[0].plan.labels["kind"], "data", "labels are restored");
}

#[tokio::test]
async fn hooks_run_in_the_task_and_the_after_hook_always_runs() {
    let engine = engine_with_volume(b"files");
    let shared_engine: Arc<dyn Engine> = Arc::new(engine.clone());
    let hooks = |before: &str| BackupHooks {
        before: before.to_owned(),
        after: "exit 0".to_owned(),
    };
    let backup_with = async |hooks: BackupHooks| {
        let (sender, mut receiver) = mpsc::channel(100);
        let saved = backup_with_hooks(
            &shared_engine,
            cluster(),
            ("db", LiveBackup::Allowed),
            &hooks,
            sender,
        )
        .await;
        let mut chunks = 0;
        while receiver.recv().await.is_some() {
            chunks += 1;
        }
        saved.map(|_| chunks)
    };
    let no_task = backup_with(hooks("exit 0")).await.unwrap_err();
    assert_eq!(no_task, VolumeError::NoTask("db".to_owned()));
    start_task(&engine, 1).await;
    // The two chunks are the archive and its trailer.
    assert_eq!(backup_with(hooks("exit 0")).await, Ok(2));
    let error = backup_with(hooks("exit 3")).await.unwrap_err();
    assert_eq!(error.to_string(), "`exit 3` exited with code 3: out\nerr");
    let calls = engine.with(|core| core.calls.clone());
    // The successful backup ran `exit 0` as both hooks, and the failed one as its `after` hook.
    let ran = calls.iter().filter(|call| *call == "exec sh -c exit 0").count();
    assert_eq!(ran, 3, "{calls:?}");
}

#[tokio::test]
async fn dump_warns_about_a_pipeline_in_a_shell_without_pipefail() {
    let engine = engine_with_volume(b"files");
    let container = start_task(&engine, 1).await;
    let engine: Arc<dyn Engine> = Arc::new(engine);
    for (script, expected) in [("exit 0", 0), ("exit 0 | gzip", 1)] {
        let (sender, _chunks) = mpsc::channel(1);
        let argv = ["sh", "-c", script].map(str::to_owned).into();
        let warnings = super::dump(&engine, &container, argv, sender, &mut Vec::new())
            .await
            .unwrap();
        assert_eq!(warnings.len(), expected, "{warnings:?}");
    }
}

#[tokio::test]
async fn disconnect_terminates_the_before_hook_and_runs_the_after_hook() {
    let engine = engine_with_volume(b"files");
    start_task(&engine, 1).await;
    let shared_engine: Arc<dyn Engine> = Arc::new(engine.clone());
    let hooks = BackupHooks {
        before: "sleep 1000".to_owned(),
        after: "exit 0".to_owned(),
    };
    let (sender, receiver) = mpsc::channel(1);
    let saving = backup_with_hooks(
        &shared_engine,
        cluster(),
        ("db", LiveBackup::Allowed),
        &hooks,
        sender,
    );
    let saving = tokio::time::timeout(Duration::from_secs(30), saving);
    let disconnecting = async {
        while engine.with(|core| core.calls.iter().all(|call| !call.contains("sleep"))) {
            tokio::task::yield_now().await;
        }
        drop(receiver);
    };
    let (saved, ()) = tokio::join!(saving, disconnecting);
    assert_eq!(
        saved.expect("the backup ends before the timeout"),
        Err(VolumeError::Interrupted)
    );
    // A background task terminates (hangs up) `x0`, the first exec, which is the `before` hook.
    while engine.with(|core| !core.calls.contains(&"hang up x0".to_owned())) {
        tokio::task::yield_now().await;
    }
    let calls = engine.with(|core| core.calls.clone());
    assert!(calls.contains(&"exec sh -c exit 0".to_owned()), "{calls:?}");
}

#[tokio::test]
async fn backup_of_a_missing_volume_fails_without_creating_it() {
    let engine = FakeEngine::new(FakeCore::new(&[]));
    let missing = VolumeError::Missing("db".to_owned());
    assert_eq!(take_backup(&engine, LiveBackup::Allowed).await, Err(missing));
    assert_eq!(engine.with(|core| core.files("db").map(<[u8]>::to_vec)), None);
}

#[tokio::test]
async fn volume_in_use_allows_only_a_live_backup() {
    let engine = engine_with_volume(b"old");
    let file = take_backup(&engine, LiveBackup::Forbidden).await.unwrap();
    let container = start_task(&engine, 1).await;
    let error = take_backup(&engine, LiveBackup::Forbidden)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("stack_web.1") && error.contains("--live"),
        "{error}"
    );
    assert_eq!(
        decompress(&take_backup(&engine, LiveBackup::Allowed).await.unwrap()),
        b"old"
    );
    for refused in [
        remove(&engine, cluster(), "db").await,
        restore_from(&engine, "db", ReplacePolicy::Allowed, &file).await,
    ] {
        let error = refused.unwrap_err();
        assert_matches!(&error, VolumeError::InUse { volume, .. } if volume == "db",
            "{error}"
        );
    }
    assert_eq!(engine.with(|core| core.files("db").unwrap().to_vec()), b"old");
    // An exited task container does not block the removal.
    engine.stop(&container, 0).await.unwrap();
    remove(&engine, cluster(), "db").await.unwrap();
    assert!(engine.with(|core| core.files("db").is_none() && core.containers().is_empty()));
    remove(&engine, cluster(), "db")
        .await
        .expect("removing a missing volume succeeds");
}

#[tokio::test]
async fn replacing_data_requires_the_flag_and_a_valid_backup() {
    let engine = engine_with_volume(b"new");
    let file = take_backup(&engine, LiveBackup::Forbidden).await.unwrap();
    engine.with(|core| core.put_files("db", b"precious"));
    let not_empty = VolumeError::NotEmpty("db".to_owned());
    assert_eq!(
        restore_from(&engine, "db", ReplacePolicy::Forbidden, &file).await,
        Err(not_empty)
    );
    // A truncated backup, a corrupt backup and an Engine error all leave the data unchanged.
    let mut damaged = file.clone();
    damaged[12] ^= 1;
    for (file, expected) in [
        (&file[..file.len() - 1], TrailerError::Missing),
        (&damaged, TrailerError::Checksum),
    ] {
        let error = restore_from(&engine, "db", ReplacePolicy::Allowed, file)
            .await
            .unwrap_err();
        assert_eq!(error, VolumeError::Corrupt(expected));
    }
    engine.with(|core| {
        core.fail(
            FakeCall::Other,
            EngineError::Rejected("no space left on device".to_owned()),
        )
    });
    assert!(
        restore_from(&engine, "db", ReplacePolicy::Allowed, &file)
            .await
            .is_err()
    );
    assert_eq!(
        engine.with(|core| core.files("db").unwrap().to_vec()),
        b"precious"
    );
    assert_eq!(volume_names(&engine).await, ["db"], "no staging volume remains");
    restore_from(&engine, "db", ReplacePolicy::Allowed, &file)
        .await
        .unwrap();
    assert_eq!(
        decompress(&engine.with(|core| core.files("db").unwrap().to_vec())),
        b"new"
    );
}

#[tokio::test]
async fn sweep_removes_a_leftover_staging_volume() {
    let engine = engine_with_volume(b"old");
    let labels = [
        (LABEL_CLUSTER.to_owned(), cluster().to_string()),
        (LABEL_STAGED.to_owned(), "db".to_owned()),
    ];
    let staged = VolumePlan {
        name: "db.restore".to_owned(),
        labels: labels.into(),
        ..VolumePlan::default()
    };
    engine.ensure_volume(&staged).await.unwrap();
    sweep(&engine, cluster()).await;
    assert_eq!(volume_names(&engine).await, ["db"]);
}

#[tokio::test]
async fn restore_ignores_a_volume_named_like_a_staging_volume() {
    let engine = engine_with_volume(b"new");
    let file = take_backup(&engine, LiveBackup::Forbidden).await.unwrap();
    engine.with(|core| core.put_files("db.restore", b"somebody's"));
    restore_from(&engine, "db", ReplacePolicy::Allowed, &file)
        .await
        .unwrap();
    let kept = engine.with(|core| core.files("db.restore").map(<[u8]>::to_vec));
    assert_eq!(kept.as_deref(), Some(b"somebody's".as_slice()));
    assert_eq!(volume_names(&engine).await, ["db", "db.restore"]);
}

#[tokio::test]
async fn restore_succeeds_even_if_the_cleanup_fails() {
    let engine = engine_with_volume(b"new");
    let file = take_backup(&engine, LiveBackup::Forbidden).await.unwrap();
    engine.with(|core| {
        core.put_files("db", b"old");
        core.fail(FakeCall::Remove, EngineError::Unreachable("too slow".to_owned()));
    });
    restore_from(&engine, "db", ReplacePolicy::Allowed, &file)
        .await
        .unwrap();
    let restored = engine.with(|core| core.files("db").unwrap().to_vec());
    assert_eq!(decompress(&restored), b"new");
    // The staging volume remains until the sweep.
    assert_eq!(volume_names(&engine).await.len(), 2);
    sweep(&engine, cluster()).await;
    assert_eq!(volume_names(&engine).await, ["db"]);
}

#[tokio::test]
async fn exact_restore_rejects_a_backup_without_attributes() {
    // The fake's volumes have no directory, so their files go through the Engine.
    let engine = engine_with_volume(b"files");
    let file = take_backup(&engine, LiveBackup::Forbidden).await.unwrap();
    assert!(!shoal_proto::backup::is_exact(&file));
    let (sender, receiver) = mpsc::channel(1);
    sender.send(file.into()).await.unwrap();
    drop(sender);
    let target = ("copy", ReplacePolicy::Forbidden);
    let restored = restore(&engine, cluster(), target, Fidelity::Exact, receiver).await;
    assert_matches!(restored, Err(VolumeError::Inexact(_)));
    assert_eq!(volume_names(&engine).await, ["db"]);
}

#[tokio::test(start_paused = true)]
async fn hung_plugin_hides_only_its_own_volumes() {
    let engine = engine_with_volume(b"files");
    for (name, driver) in [("far", "stall"), ("near", "quick")] {
        let plan = VolumePlan {
            name: name.to_owned(),
            driver: driver.to_owned(),
            ..VolumePlan::default()
        };
        engine.ensure_volume(&plan).await.unwrap();
    }
    engine.with(|core| core.hung.insert("stall".to_owned()));
    let listed = list(&engine, cluster(), SizeMode::Skip).await.unwrap();
    let names: Vec<_> = listed
        .volumes
        .iter()
        .map(|(volume, _)| &volume.plan.name)
        .collect();
    assert_eq!(names, ["db", "near"]);
    assert_eq!(listed.silent_plugins, ["stall"]);

    let file = take_backup(&engine, LiveBackup::Forbidden).await.unwrap();
    restore_from(&engine, "copy", ReplacePolicy::Forbidden, &file)
        .await
        .unwrap();
    remove(&engine, cluster(), "near").await.unwrap();
    let error = remove(&engine, cluster(), "far").await.unwrap_err().to_string();
    assert!(error.contains("volume plugin stall does not respond"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn list_that_hangs_as_a_whole_fails_in_time() {
    let engine = engine_with_volume(b"files");
    engine.with(|core| core.hung.insert(LOCAL_DRIVER.to_owned()));
    let error = list(&engine, cluster(), SizeMode::Skip).await.unwrap_err();
    assert_eq!(error, VolumeError::ListHangs);
}

#[tokio::test]
async fn restore_refuses_a_mounted_volume_that_has_data() {
    let engine = engine_with_volume(b"new");
    let file = take_backup(&engine, LiveBackup::Forbidden).await.unwrap();
    for (name, driver, option) in [("nfs", LOCAL_DRIVER, "type"), ("far", "plugin", "protocol")] {
        let plan = VolumePlan {
            name: name.to_owned(),
            driver: driver.to_owned(),
            options: [(option.to_owned(), "nfs".to_owned())].into(),
            ..VolumePlan::default()
        };
        engine.ensure_volume(&plan).await.unwrap();
        engine.with(|core| core.put_files(name, &files()));
        let result = restore_from(&engine, name, ReplacePolicy::Allowed, &file).await;
        assert_eq!(result, Err(VolumeError::NotReplaceable(name.to_owned())));
        assert_eq!(engine.with(|core| core.files(name).unwrap().to_vec()), files());
    }
}
