use std::io::Read as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use shoal_proto::backup::Broken;
use shoal_proto::container::{Mount, MountKind};
use shoal_proto::task::DesiredState;
use tokio::sync::mpsc;

use super::{Hooks, Live, Replace, Sizes, VolumeError, look, remove, restore, save, save_between, sweep};
use crate::engine::fake::{FakeCore, FakeEngine, Op};
use crate::engine::{
    ContainerPlan, Engine, EngineError, LABEL_CLUSTER, LABEL_STAGED, Networks, VolumePlan, plan,
};
use crate::testing::{IMAGE, assigned, cluster, facts};

/// Returns the plan of a task container that mounts the volume `db`.
fn user(n: u64) -> ContainerPlan {
    let mut task = assigned(n, DesiredState::Running);
    let template = std::sync::Arc::make_mut(&mut task.template);
    template.container.mounts = vec![Mount {
        destination: "/data".to_owned(),
        read_only: false,
        kind: MountKind::Volume {
            name: "db".to_owned(),
            driver: String::new(),
            driver_options: Default::default(),
            labels: Default::default(),
            no_copy: false,
            subpath: String::new(),
        },
    }];
    plan(&task, &Networks::new(), &facts()).unwrap()
}

fn engine(files: &[u8]) -> FakeEngine {
    let engine = FakeEngine::new(FakeCore::new(&[IMAGE]));
    engine.with(|core| core.put_files("db", files));
    engine
}

async fn run(engine: &FakeEngine, n: u64) -> String {
    let container = engine.create(&user(n)).await.unwrap();
    engine.start(&container).await.unwrap();
    container
}

async fn backup(engine: &FakeEngine, live: Live) -> Result<Vec<u8>, VolumeError> {
    let (to, mut from) = mpsc::channel(1);
    let saving = save(engine, cluster(), ("db", live), to);
    let mut file = Vec::new();
    let taking = async {
        while let Some(piece) = from.recv().await {
            file.extend(piece);
        }
    };
    let (saved, ()) = tokio::join!(saving, taking);
    saved.map(|()| file)
}

async fn bring(engine: &FakeEngine, name: &str, replace: Replace, file: &[u8]) -> Result<(), VolumeError> {
    let (to, from) = mpsc::channel(1);
    let sending = async move {
        for piece in file.chunks(777) {
            if to.send(Bytes::copy_from_slice(piece)).await.is_err() {
                return;
            }
        }
    };
    let restoring = restore(engine, cluster(), (name, replace), from);
    tokio::join!(restoring, sending).0
}

async fn names(engine: &FakeEngine) -> Vec<String> {
    let all = engine.volumes(cluster()).await.unwrap().into_iter();
    all.map(|volume| volume.plan.name).collect()
}

fn unpacked(file: &[u8]) -> Vec<u8> {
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
async fn what_was_saved_comes_back_equal_under_any_name() {
    let engine = FakeEngine::new(FakeCore::new(&[IMAGE]));
    let plan = VolumePlan {
        name: "db".to_owned(),
        labels: [("kind".to_owned(), "data".to_owned())].into(),
        ..VolumePlan::default()
    };
    engine.ensure_volume(&plan).await.unwrap();
    engine.with(|core| core.put_files("db", &files()));
    let file = backup(&engine, Live::Refused).await.unwrap();
    assert_eq!(unpacked(&file), files(), "any tar reads it, the end included");
    bring(&engine, "copy", Replace::Refused, &file).await.unwrap();
    assert_eq!(
        unpacked(&engine.with(|core| core.files("copy").unwrap().to_vec())),
        files()
    );
    let names: Vec<String> = look(&engine, cluster(), Sizes::Leave)
        .await
        .unwrap()
        .into_iter()
        .map(|(volume, _)| volume.plan.name)
        .collect();
    assert_eq!(names, ["copy", "db"], "nothing is left beside them");
    let labelled = engine.volumes(cluster()).await.unwrap();
    assert_eq!(labelled[0].plan.labels["kind"], "data", "labels come along");
}

#[tokio::test]
async fn commands_run_in_the_task_that_uses_the_volume_and_the_last_one_in_any_case() {
    let engine = engine(b"files");
    let lent: Arc<dyn Engine> = Arc::new(engine.clone());
    let hooks = |before: &str| Hooks {
        before: before.to_owned(),
        after: "exit 0".to_owned(),
    };
    let between = async |hooks: Hooks| {
        let (to, mut from) = mpsc::channel(100);
        let saved = save_between(&lent, cluster(), ("db", Live::Allowed), &hooks, to).await;
        let mut pieces = 0;
        while from.recv().await.is_some() {
            pieces += 1;
        }
        saved.map(|()| pieces)
    };
    let nobody = between(hooks("exit 0")).await.unwrap_err();
    assert_eq!(nobody, VolumeError::NoTask("db".to_owned()));
    run(&engine, 1).await;
    assert_eq!(between(hooks("exit 0")).await, Ok(2));
    let error = between(hooks("exit 3")).await.unwrap_err();
    assert_eq!(error.to_string(), "`exit 3` ended with 3: out\nerr");
    let calls = engine.with(|core| core.calls.clone());
    let ran = calls.iter().filter(|call| *call == "exec sh -c exit 0").count();
    assert_eq!(ran, 3, "{calls:?}");
}

#[tokio::test]
async fn a_command_before_a_backup_that_nobody_takes_any_more_is_ended_and_the_last_one_runs() {
    let engine = engine(b"files");
    run(&engine, 1).await;
    let lent: Arc<dyn Engine> = Arc::new(engine.clone());
    let hooks = Hooks {
        before: "sleep 1000".to_owned(),
        after: "exit 0".to_owned(),
    };
    let (to, from) = mpsc::channel(1);
    let saving = save_between(&lent, cluster(), ("db", Live::Allowed), &hooks, to);
    let saving = tokio::time::timeout(Duration::from_secs(30), saving);
    let leaving = async {
        while engine.with(|core| core.calls.iter().all(|call| !call.contains("sleep"))) {
            tokio::task::yield_now().await;
        }
        drop(from);
    };
    let (saved, ()) = tokio::join!(saving, leaving);
    assert_eq!(saved.expect("it ends"), Err(VolumeError::CutOff));
    // The hang-up is sent to the Engine from a background task.
    while engine.with(|core| !core.calls.contains(&"hang up x0".to_owned())) {
        tokio::task::yield_now().await;
    }
    let calls = engine.with(|core| core.calls.clone());
    assert!(calls.contains(&"exec sh -c exit 0".to_owned()), "{calls:?}");
}

#[tokio::test]
async fn a_volume_that_is_not_there_is_refused_and_not_made() {
    let engine = FakeEngine::new(FakeCore::new(&[]));
    let missing = VolumeError::Missing("db".to_owned());
    assert_eq!(backup(&engine, Live::Allowed).await, Err(missing));
    assert_eq!(engine.with(|core| core.files("db").map(<[u8]>::to_vec)), None);
}

#[tokio::test]
async fn a_volume_in_use_is_saved_only_when_told_and_never_removed_or_filled() {
    let engine = engine(b"old");
    let file = backup(&engine, Live::Refused).await.unwrap();
    let container = run(&engine, 1).await;
    let error = backup(&engine, Live::Refused).await.unwrap_err().to_string();
    assert!(
        error.contains("stack_web.1") && error.contains("--live"),
        "{error}"
    );
    assert_eq!(unpacked(&backup(&engine, Live::Allowed).await.unwrap()), b"old");
    for refused in [
        remove(&engine, cluster(), "db").await,
        bring(&engine, "db", Replace::Allowed, &file).await,
    ] {
        let error = refused.unwrap_err();
        assert!(
            matches!(&error, VolumeError::InUse { volume, .. } if volume == "db"),
            "{error}"
        );
    }
    assert_eq!(engine.with(|core| core.files("db").unwrap().to_vec()), b"old");
    // An exited task container does not block the removal.
    engine.stop(&container, 0).await.unwrap();
    remove(&engine, cluster(), "db").await.unwrap();
    assert!(engine.with(|core| core.files("db").is_none() && core.containers().is_empty()));
    remove(&engine, cluster(), "db").await.expect("gone is gone");
}

#[tokio::test]
async fn data_goes_only_when_told_and_only_for_a_whole_backup() {
    let engine = engine(b"new");
    let file = backup(&engine, Live::Refused).await.unwrap();
    engine.with(|core| core.put_files("db", b"precious"));
    let held = VolumeError::NotEmpty("db".to_owned());
    assert_eq!(bring(&engine, "db", Replace::Refused, &file).await, Err(held));
    let mut damaged = file.clone();
    damaged[12] ^= 1;
    for (file, why) in [(&file[..file.len() - 1], Broken::NoEnd), (&damaged, Broken::Sum)] {
        let error = bring(&engine, "db", Replace::Allowed, file).await.unwrap_err();
        assert_eq!(error, VolumeError::Broken(why));
    }
    engine.with(|core| {
        core.fail(
            Op::Other,
            EngineError::Refused("no space left on device".to_owned()),
        )
    });
    assert!(bring(&engine, "db", Replace::Allowed, &file).await.is_err());
    assert_eq!(
        engine.with(|core| core.files("db").unwrap().to_vec()),
        b"precious"
    );
    assert_eq!(names(&engine).await, ["db"], "nothing is left beside it");
    bring(&engine, "db", Replace::Allowed, &file).await.unwrap();
    assert_eq!(
        unpacked(&engine.with(|core| core.files("db").unwrap().to_vec())),
        b"new"
    );
}

#[tokio::test]
async fn what_a_killed_agent_left_half_filled_goes_at_the_next_start() {
    let engine = engine(b"old");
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
    assert_eq!(names(&engine).await, ["db"]);
}

#[tokio::test]
async fn a_volume_with_the_name_of_a_restore_is_left_alone() {
    let engine = engine(b"new");
    let file = backup(&engine, Live::Refused).await.unwrap();
    engine.with(|core| core.put_files("db.restore", b"somebody's"));
    bring(&engine, "db", Replace::Allowed, &file).await.unwrap();
    let kept = engine.with(|core| core.files("db.restore").map(<[u8]>::to_vec));
    assert_eq!(kept.as_deref(), Some(b"somebody's".as_slice()));
    assert_eq!(names(&engine).await, ["db", "db.restore"]);
}

#[tokio::test]
async fn a_restore_whose_old_data_cannot_be_removed_has_succeeded_all_the_same() {
    let engine = engine(b"new");
    let file = backup(&engine, Live::Refused).await.unwrap();
    engine.with(|core| {
        core.put_files("db", b"old");
        core.fail(Op::Remove, EngineError::Silent("too slow".to_owned()));
    });
    bring(&engine, "db", Replace::Allowed, &file).await.unwrap();
    let restored = engine.with(|core| core.files("db").unwrap().to_vec());
    assert_eq!(unpacked(&restored), b"new");
    assert_eq!(names(&engine).await.len(), 2);
    sweep(&engine, cluster()).await;
    assert_eq!(names(&engine).await, ["db"]);
}
