//! Holds back a task whose volumes or host paths do not hold its data, because the Engine would silently create or
//! reuse them.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use shoal_proto::id::ClusterId;
use shoal_proto::object::data::Storage;
use shoal_proto::object::volume::{CopyProblem, CopyStage, ExpectedCopy, host_path_name};
use shoal_proto::spec::container::MountKind;

use crate::engine::data::{HostPath, kept_volumes};
use crate::engine::{ContainerPlan, Engine, EngineError};
use crate::task::JobOutcome;
use crate::task::assignments::AssignedTask;
use crate::task::plan::{NodeInfo, kept_host_path, name_anonymous_volumes, placeholder_values};
use crate::task::reconcile::LocalState;
use crate::volumes::{self, VolumeError};

/// The conditions on the volumes and host paths of one task.
pub(in crate::task) struct VolumeCheck {
    cluster: ClusterId,
    assigned: Arc<AssignedTask>,
    /// The expected copies of the template's named volumes.
    expected: BTreeMap<String, ExpectedCopy>,
    host_paths: Vec<RequiredPath>,
    /// The paths at which an earlier container of this task had anonymous volumes. Some Engines describe an image
    /// without its `VOLUME`s.
    anonymous_paths: Vec<String>,
    /// The volumes of earlier tasks that the task's container mounts, if it exists.
    inherited: Vec<String>,
}

/// A host path that must exist.
struct RequiredPath {
    path: String,
    /// Its storage, if earlier tasks have data there.
    kept: Option<Storage>,
    /// The command with which an operator accepts the path without its files.
    start_empty: String,
}

impl VolumeCheck {
    pub(in crate::task) fn new(
        assigned: &Arc<AssignedTask>,
        local: &LocalState,
        node_info: &NodeInfo,
    ) -> Self {
        let mounts = &assigned.template.container.mounts;
        let expand = |text: &str| placeholder_values(assigned, node_info).expand(text).ok();
        let expected = mounts.iter().filter_map(|mount| {
            let name = expand(mount.volume()?)?;
            assigned.expected_copies.get(&name).map(|copy| (name, *copy))
        });
        let has_volumes = mounts.iter().any(|mount| mount.volume().is_some());
        let host_paths = mounts.iter().filter_map(|mount| {
            let MountKind::Bind { source, create, .. } = &mount.kind else {
                return None;
            };
            let kept = kept_host_path(&assigned.kept_data, source);
            // The Engine finds a missing source only after the named volumes exist. The agent may replace its socket.
            let precedes_volumes =
                has_volumes && !create && !mount.is_optional() && !source.ends_with("/docker.sock");
            let owner = assigned.stack.as_ref().unwrap_or(&assigned.service_name);
            let record = host_path_name(owner, Path::new(source));
            let required = RequiredPath {
                path: expand(source)?,
                kept,
                start_empty: format!(
                    "shoal volume use --empty --node {} '{record}'",
                    node_info.hostname
                ),
            };
            (kept.is_some() || precedes_volumes).then_some(required)
        });
        let reported = local.records.get(&assigned.task).into_iter();
        let reported = reported.flat_map(|record| &record.status.mounts);
        let anonymous = reported.filter(|mount| mount.storage.is_anonymous_volume());
        let inherited = anonymous.clone().map(|mount| mount.source.clone());
        let is_kept = |name: &String| kept_volumes(&assigned.kept_data).any(|kept| kept.source == *name);
        Self {
            cluster: node_info.cluster,
            assigned: Arc::clone(assigned),
            expected: expected.collect(),
            host_paths: host_paths.collect(),
            anonymous_paths: anonymous.map(|mount| mount.destination.clone()).collect(),
            inherited: inherited.filter(is_kept).collect(),
        }
    }

    /// Checks the named volumes and the host paths.
    pub(in crate::task) async fn run(&self, engine: &dyn Engine) -> Result<(), JobOutcome> {
        for required in &self.host_paths {
            check_host_path(required, engine.host_path(&required.path).await)?;
        }
        volumes::check_copies(engine, self.cluster, &self.expected)
            .await
            .map_err(deferred)?;
        for name in &self.assigned.required_volumes {
            if !self.exists(engine, name).await? {
                return Err(JobOutcome::Deferred(format!(
                    "volume {name} no longer exists on this node: run `shoal volume restore {name} FILE`, or \
                     start empty with `docker volume create {name}` on the node"
                )));
            }
        }
        Ok(())
    }

    /// Checks all the data of a container that is about to start.
    pub(in crate::task) async fn run_before_start(&self, engine: &dyn Engine) -> Result<(), JobOutcome> {
        self.run(engine).await?;
        self.check_inherited(engine, &self.inherited).await
    }

    /// Adapts the mounts in `plan` to this node, which must have the image.
    pub(in crate::task) async fn settle_mounts(
        &self,
        engine: &dyn Engine,
        plan: &mut ContainerPlan,
    ) -> Result<(), JobOutcome> {
        omit_missing_optional(engine, plan).await;
        self.attach_anonymous(engine, plan).await
    }

    /// Names the anonymous volumes in `plan`, and checks those of earlier tasks.
    async fn attach_anonymous(
        &self,
        engine: &dyn Engine,
        plan: &mut ContainerPlan,
    ) -> Result<(), JobOutcome> {
        let kept = &self.assigned.kept_data;
        if !kept.outlives_task && kept_volumes(kept).next().is_none() {
            return Ok(());
        }
        let paths = engine.image_volumes(&plan.image).await?;
        let mut paths =
            paths.ok_or_else(|| EngineError::NotFound(format!("No such image: {}", plan.image)))?;
        paths.extend_from_slice(&self.anonymous_paths);
        // The image may have moved or dropped its `VOLUME`, as PostgreSQL 18 has.
        paths.extend(kept_volumes(kept).map(|volume| volume.destination.clone()));
        paths.sort();
        let inherited = name_anonymous_volumes(plan, &self.assigned, &paths);
        self.check_inherited(engine, &inherited).await
    }

    async fn check_inherited(&self, engine: &dyn Engine, names: &[String]) -> Result<(), JobOutcome> {
        let mut expected = BTreeMap::new();
        for name in names {
            let copy = self.assigned.expected_copies.get(name).copied();
            // Unlike a named volume, it held data before the cluster had a record of it.
            let may_be_created = copy.is_some_and(|copy| copy.stage == CopyStage::Empty);
            if !may_be_created && !self.exists(engine, name).await? {
                return Err(deferred(VolumeError::WrongCopy(
                    name.clone(),
                    CopyProblem::Missing,
                )));
            }
            expected.extend(copy.map(|copy| (name.clone(), copy)));
        }
        volumes::check_copies(engine, self.cluster, &expected)
            .await
            .map_err(deferred)
    }

    async fn exists(&self, engine: &dyn Engine, name: &str) -> Result<bool, JobOutcome> {
        let found = volumes::find(engine, self.cluster, name).await;
        Ok(found.map_err(deferred)?.is_some())
    }
}

/// Removes the optional mounts whose source is missing. Compose would create a directory in place of the host's file.
async fn omit_missing_optional(engine: &dyn Engine, plan: &mut ContainerPlan) {
    let mut present = Vec::new();
    for mount in std::mem::take(&mut plan.spec.mounts) {
        match mount.host_path().filter(|_| mount.is_optional()) {
            Some(path) if engine.host_path(path).await == HostPath::Missing => {}
            _ => present.push(mount),
        }
    }
    plan.spec.mounts = present;
}

fn deferred(error: impl ToString) -> JobOutcome {
    JobOutcome::Deferred(error.to_string())
}

/// Fails unless a task may mount a host path.
fn check_host_path(required: &RequiredPath, found: HostPath) -> Result<(), JobOutcome> {
    let path = &required.path;
    let rejected = |message| Err(EngineError::Rejected(message).into());
    match (required.kept, found) {
        (_, HostPath::Unresponsive) => Err(deferred(format!(
            "waiting for host path {path}: its file system does not respond; check its server or disk"
        ))),
        (Some(Storage::Network), _) if found != HostPath::Found(Storage::Network) => rejected(format!(
            "host path {path} holds the service's data on a network file system, which this node does not have \
                 there: mount it, or mark the path with `x-shoal.data`"
        )),
        (Some(_), HostPath::Missing) => Err(deferred(format!(
            "waiting for host path {path}, which held the service's data and is missing: mount its disk, or create \
             the path on the node to start empty"
        ))),
        (Some(Storage::MountPoint), HostPath::Empty) => Err(deferred(format!(
            "waiting for the disk at host path {path}, which held the service's data and is not mounted: mount it, or \
             start empty with `{}`",
            required.start_empty
        ))),
        (None, HostPath::Missing) => rejected(format!(
            "bind source path does not exist: {path}; create it on this node"
        )),
        (_, HostPath::Found(_) | HostPath::Empty) => Ok(()),
    }
}
