//! Watches for the first write to an anonymous volume, which causes no Engine event.
//!
//! Every inspection scans the container's volumes, so the status of a task that starts or ends needs nothing from here.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_proto::id::TaskId;
use shoal_proto::object::data::Storage;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::{Executor, ExecutorEvent, limited};
use crate::engine::{ContainerState, ObservedContainer};
use crate::task::reconcile::LocalState;

/// The bounds of the pause between two scans.
const PAUSE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));
/// Within those bounds, the pause is the time for which the volumes have been watched, divided by this.
const AGE_PER_PAUSE: u32 = 4;
/// The time after which a slow scan stops counting towards the limit on probes.
const PERMIT_HOLD: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct VolumeScan {
    task: TaskId,
    /// `None` for the last scan after a container has disappeared.
    container: Option<String>,
    untouched: Vec<String>,
}

/// The running scans. Dropping the value stops them.
#[derive(Default)]
pub struct VolumeScans(BTreeMap<VolumeScan, AbortOnDropHandle<()>>);

impl VolumeScans {
    /// Starts the scans that `local` calls for, and stops the others. Must precede each reconcile pass.
    pub fn update(&mut self, executor: &Executor, local: &mut LocalState) {
        let last = local.hold_for_final_scans().into_iter();
        let last = last.map(|(task, untouched)| VolumeScan {
            task,
            container: None,
            untouched,
        });
        let running = local.containers.values().filter(|seen| is_watched(seen));
        let running = running.map(|seen| VolumeScan {
            task: seen.task,
            container: Some(seen.id.clone()),
            untouched: untouched_volumes(seen),
        });
        let mut earlier = std::mem::take(&mut self.0);
        for scan in last.chain(running) {
            let start = || AbortOnDropHandle::new(tokio::spawn(executor.clone().run_scan(scan.clone())));
            let running = earlier.remove(&scan).unwrap_or_else(start);
            self.0.insert(scan, running);
        }
    }
}

fn is_watched(seen: &ObservedContainer) -> bool {
    seen.state == ContainerState::Running && !untouched_volumes(seen).is_empty()
}

fn untouched_volumes(seen: &ObservedContainer) -> Vec<String> {
    let untouched = seen
        .mounts
        .iter()
        .filter(|mount| mount.storage == Storage::Untouched);
    untouched.map(|mount| mount.source.clone()).collect()
}

impl Executor {
    /// Scans the volumes of a task whose extra check has passed, and then sends [`ExecutorEvent::Serving`].
    pub fn scan_after_pass(&self, task: TaskId, local: &LocalState) {
        let mut containers = local.containers.values();
        let watched = containers.find(|seen| seen.task == task && is_watched(seen));
        let (this, container) = (self.clone(), watched.map(|seen| seen.id.clone()));
        tokio::spawn(async move {
            if let Some(container) = container {
                this.inspect_now(container, task).await;
            }
            this.send(ExecutorEvent::Serving(task));
        });
    }

    async fn run_scan(self, scan: VolumeScan) {
        let Some(container) = scan.container else {
            let written = self.written_volumes(scan.untouched).await;
            return self.send(ExecutorEvent::FinalScan(scan.task, written));
        };
        let started = Instant::now();
        loop {
            sleep((started.elapsed() / AGE_PER_PAUSE).clamp(PAUSE.0, PAUSE.1)).await;
            let found = limited(&self.probe_permits, PERMIT_HOLD, self.engine.inspect(&container)).await;
            if found.is_ok_and(|found| found.is_some_and(|seen| untouched_volumes(&seen) != scan.untouched)) {
                self.inspect(container.clone(), scan.task);
            }
        }
    }

    async fn written_volumes(&self, names: Vec<String>) -> Vec<String> {
        let mut written = Vec::new();
        for name in names {
            let found = loop {
                match self.engine.scan_volume(&name).await {
                    Err(error) if error.is_unreachable() => sleep(PAUSE.0).await,
                    found => break found.unwrap_or(Some(Storage::Written)),
                }
            };
            written.extend((found == Some(Storage::Written)).then_some(name));
        }
        written
    }
}
