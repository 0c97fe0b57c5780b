//! The upload of one backup: opens it, fills it, completes it, and prunes older backups.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use shoal_core::controllers::backup::run::{self, BackupAttempt};
use shoal_core::controllers::backup::source;
use shoal_core::ops::volume_move::users;
use shoal_proto::object::backup::{BackupFailure, BackupSuccess, OpenUpload};
use shoal_proto::object::volume::Volume;
use shoal_proto::spec::backup::BackupMethod;
use shoal_proto::time::Timestamp;
use shoal_proto::wire;
use shoal_remote::bucket::{Bucket, MultipartUpload, PART_BYTES};
use shoal_remote::layout::{BackupKind, BackupName};
use tokio::time::{sleep, timeout};

use super::prune::Pruner;
use super::target::{TargetError, open_bucket, target_error};
use super::transfer::{self, UploadedParts};
use super::{commit, snapshot};
use crate::clock::system_now;
use crate::commit::Store;
use crate::controllers::ControllerContext;
use crate::names::{node_name, with_names};

const SESSION_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The time that a command waits for a task, which may be starting after an update or another backup.
const TASK_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct BackupUpload {
    pub(super) attempt: BackupAttempt,
    context: ControllerContext,
    bucket: Bucket,
    name: BackupName,
    upload: MultipartUpload,
}

pub(super) fn failure(error: impl Display) -> BackupFailure {
    BackupFailure {
        error: error.to_string(),
        ..BackupFailure::default()
    }
}

/// Runs one step, unless the attempt reaches its deadline or loses its volume first.
async fn guarded<T>(
    store: &Store,
    attempt: &BackupAttempt,
    step: &str,
    work: impl Future<Output = T>,
) -> Result<T, BackupFailure> {
    let left = Duration::from_millis(attempt.deadline.ms_since(store.leader.now()));
    tokio::select! {
        biased;
        error = store.wait_for(|state| source::obstacle(state, attempt.volume()?)) => Err(failure(error)),
        result = timeout(left, work) => result.map_err(|_| failure(attempt.timeout_error(step))),
    }
}

fn backup_name(store: &Store, attempt: &BackupAttempt, created_at: Timestamp) -> BackupName {
    let volume = attempt.volume();
    BackupName {
        cluster: store.cluster,
        kind: match attempt.source {
            None => BackupKind::Cluster,
            Some((_, BackupMethod::Command(_))) => BackupKind::Output,
            Some(_) => BackupKind::Files,
        },
        volume: volume.map(|volume| volume.name.clone()).unwrap_or_default(),
        node: volume
            .map(|volume| node_name(&store.state(), volume.node))
            .unwrap_or_default(),
        created_at,
    }
}

impl BackupUpload {
    /// Waits until the copy can begin. Then creates the upload, which shows that the bucket accepts writes.
    pub(super) async fn open(
        context: &ControllerContext,
        attempt: BackupAttempt,
    ) -> Result<Self, BackupFailure> {
        let (store, target) = (&context.store, &attempt.target);
        // After a leader change, the agent needs a moment to reopen its session.
        while attempt
            .volume()
            .is_some_and(|volume| !context.dispatcher.sessions.is_open(volume.node))
        {
            let pause = guarded(
                store,
                &attempt,
                "waiting for the volume's node",
                sleep(SESSION_POLL_INTERVAL),
            );
            pause.await?;
        }
        if let Some(volume) = attempt.volume() {
            let state = store.state();
            let verified = context.dispatcher.verify_copy(&state, volume, &[]);
            guarded(store, &attempt, "checking the volume", verified)
                .await?
                .map_err(failure)?;
        }
        let bucket = open_bucket(&store.state(), target).map_err(failure)?;
        let name = backup_name(store, &attempt, system_now());
        let key = name.key(&target.spec.location.prefix);
        let created = guarded(
            store,
            &attempt,
            "waiting for the bucket",
            bucket.create_upload(&key),
        )
        .await
        .map_err(|cut_short| failure(bucket.retry_cause.append_to(cut_short.error)))?;
        let upload = created.map_err(|error| failure(target_error(target, error)))?;
        let record = OpenUpload {
            target: target.name.clone(),
            key,
            id: upload.id.clone(),
        };
        commit(store, |state| attempt.begin(state, &record)).await;
        if let Some(volume) = attempt.volume_to_hold() {
            let idle = store.wait_for(|state| (!source::is_busy(state, volume)).then_some(()));
            guarded(
                store,
                &attempt,
                "waiting for a job or an update that uses the volume",
                idle,
            )
            .await?;
            source::check_restart(&store.state(), volume).map_err(failure)?;
        }
        Ok(Self {
            attempt,
            context: context.clone(),
            bucket,
            name,
            upload,
        })
    }

    async fn step<T>(&self, step: &str, work: impl Future<Output = T>) -> Result<T, BackupFailure> {
        guarded(&self.context.store, &self.attempt, step, work)
            .await
            .map_err(|cut_short| failure(self.bucket.retry_cause.append_to(cut_short.error)))
    }

    /// Stores all parts in the bucket.
    pub(super) async fn send(&self) -> Result<UploadedParts, BackupFailure> {
        match &self.attempt.source {
            Some((volume, method)) => self.send_volume(volume, method).await,
            None => {
                let sent = self.step("uploading", self.send_state()).await?;
                sent.map_err(|error| failure(target_error(&self.attempt.target, error)))
            }
        }
    }

    async fn send_volume(
        &self,
        volume: &Volume,
        method: &BackupMethod,
    ) -> Result<UploadedParts, BackupFailure> {
        let (store, spec) = (&self.context.store, &self.attempt.target.spec);
        let mut request = wire::UploadBackup {
            volume: volume.name.clone(),
            recipients: spec.recipients.clone(),
            signs_checksums: true,
            roots_pem: spec.location.roots_pem.clone(),
            ..Default::default()
        };
        let mut ended = BTreeSet::new();
        match method {
            BackupMethod::Live => request.live = true,
            BackupMethod::Stop => {
                let stopped = store.wait_for(|state| source::ended_users(state, volume));
                ended = self.step("stopping the volume's tasks", stopped).await?;
            }
            BackupMethod::Command(command) => {
                let running = timeout(
                    TASK_TIMEOUT,
                    store.wait_for(|state| source::command_task(state, volume)),
                );
                let task = self
                    .step("waiting for a running task", running)
                    .await?
                    .map_err(|_| {
                        failure("the service has no running task for the backup's command: start it")
                    })?;
                (request.task_id, request.command) = (task.to_string(), command.clone());
            }
        }
        let sending = transfer::upload(
            &self.context.dispatcher,
            volume.node,
            request,
            &self.bucket,
            &self.upload,
        );
        let parts = self
            .step("uploading", sending)
            .await?
            .map_err(|error| BackupFailure {
                output: error.output,
                ..failure(with_names(&store.state(), &error.reason))
            })?;
        // A volume that no container held may have been replaced since the first check.
        let verified = self
            .context
            .dispatcher
            .verify_copy(&store.state(), volume, &[])
            .await;
        verified.map_err(failure)?;
        // A scheduling step that began before the hold may have placed one more task.
        if *method == BackupMethod::Stop
            && users(&store.state(), volume).any(|task| !ended.contains(&task.id))
        {
            return Err(failure(format!(
                "a task used the volume during the copy: run `shoal backup run {}`",
                volume.name
            )));
        }
        Ok(parts)
    }

    async fn send_state(&self) -> anyhow::Result<UploadedParts> {
        let (store, spec) = (&self.context.store, &self.attempt.target.spec);
        // The upload was committed after this time, so the state has every write up to it.
        let created_at = self.attempt.started_at.min(self.name.created_at);
        let file = snapshot::encrypt(store.state(), created_at, spec.recipients.clone()).await?;
        let (mut sender, mut parts) = (self.bucket.part_sender(), UploadedParts::default());
        for (index, part) in file.chunks(PART_BYTES).enumerate() {
            let mut signer = |checksum: Option<&str>| self.bucket.part_url(&self.upload, index, checksum);
            let stored = sender.send(&mut signer, file.slice_ref(part)).await?;
            parts.add(&wire::PartStored {
                etag: stored.etag,
                size_bytes: part.len() as u64,
                is_checked: Some(stored.is_checked),
            });
        }
        Ok(parts)
    }

    /// Makes the backup visible in the bucket, and then applies retention.
    pub(super) async fn complete(&self, parts: UploadedParts) -> Result<BackupSuccess, TargetError> {
        let attempt = &self.attempt;
        let mut warnings = parts.warnings;
        warnings.extend(parts.checksum_warning.map(str::to_owned));
        let pruner = Pruner {
            store: &self.context.store,
            attempt,
            bucket: &self.bucket,
            name: &self.name,
        };
        pruner
            .write_marks(&warnings)
            .await
            .map_err(|error| target_error(&attempt.target, error))?;
        let completed = self
            .bucket
            .complete_upload(&self.upload, &parts.etags, parts.size_bytes)
            .await;
        completed.map_err(|error| target_error(&attempt.target, error))?;
        if self.name.kind == BackupKind::Cluster {
            commit(&self.context.store, |state| {
                run::record_cluster_backup(state, self.name.created_at)
            })
            .await;
        }
        let prune_error = pruner.prune().await;
        for warning in &warnings {
            tracing::warn!(name = attempt.series, warning, "the backup may lack data");
        }
        Ok(BackupSuccess {
            warnings,
            started_at: self.name.created_at,
            target: attempt.target.name.clone(),
            key: self.upload.key.clone(),
            size_bytes: parts.size_bytes,
            is_output: self.name.kind == BackupKind::Output,
            prune_error,
            source: attempt
                .volume()
                .map(|volume| (run::origin(volume).id, volume.node)),
            ..BackupSuccess::default()
        })
    }
}
