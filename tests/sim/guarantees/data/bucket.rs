//! Takes backups into a simulated bucket, and checks which of them Shoal deletes and which it restores by default.

use shoal_core::controllers::backup::run::{self, BackupAttempt};
use shoal_core::controllers::backup::{agenda, source};
use shoal_core::ops::backup::request;
use shoal_proto::object::backup::{
    BackupFailure, BackupSuccess, OpenUpload, ProtectedBackups, RivalBackup, SeriesSubject,
};
use shoal_proto::object::volume::Volume;
use shoal_proto::retention::{self, BackupMetadata};
use shoal_proto::spec::backup::BackupMethod;

use super::model::Journal;
use super::site::{Reply, Site, TARGET, VOLUME, refuse_if};
use crate::guarantees::exceptions::DataException;

pub(super) struct StoredBackup {
    pub(super) id: String,
    pub(super) content: Journal,
    /// The part that Shoal can read without the key.
    metadata: BackupMetadata,
    /// Whether the operator has accepted a later backup in its place.
    is_given_up: bool,
}

impl StoredBackup {
    /// Returns whether this backup continues `old` without a collapse in size.
    fn resembles(&self, old: &Self) -> bool {
        self.content.continues(&old.content) && 2 * self.metadata.size_bytes >= old.metadata.size_bytes
    }
}

impl Site<'_> {
    /// Runs `shoal backup run`. `upload` is the bucket's response to the data.
    pub(super) fn back_up(&mut self, upload: Reply) -> Reply {
        self.request(|plan| {
            request::resolve(plan.state, VOLUME, "")?;
            Ok(request::start(
                plan.state,
                &SeriesSubject::Volume(VOLUME.to_owned()),
                TARGET,
                plan.now,
            )?
            .0)
        })?;
        self.controllers.batch = agenda::next_batch(self.state(), &[]);
        let result = self.attempt(upload).map_err(|error| BackupFailure {
            error,
            ..BackupFailure::default()
        });
        self.commit(run::finish(
            self.state(),
            VOLUME,
            &result,
            &[OpenUpload::default()],
            self.now(),
        ));
        self.controllers.batch = None;
        result.map(drop).map_err(|failure| failure.error)
    }

    fn attempt(&mut self, upload: Reply) -> Reply<BackupSuccess> {
        let attempt = BackupAttempt::plan(self.state(), VOLUME, self.now()).map_err(|error| error.message)?;
        let volume = attempt.volume().expect("the series is a volume's");
        self.verify(volume, &[volume.node])?;
        self.commit(attempt.begin(self.state(), &OpenUpload::default()));
        let content = self.read(volume);
        self.commit(run::release(
            self.state(),
            attempt.volume_to_hold().as_slice(),
            self.now(),
        ));
        let content = upload.and(content)?;
        let metadata = BackupMetadata {
            created_at: attempt.started_at,
            size_bytes: content.size_bytes(self.story.is_padded),
            is_output: self.story.has_dumps(),
            copy: Some(run::origin(volume)),
            is_accepted: false,
            has_warning: false,
        };
        let id = format!("{}Z", metadata.created_at.as_ms());
        self.log(|_| format!("  stored {id}: {content:?}"));
        self.bucket.push(StoredBackup {
            id: id.clone(),
            content,
            metadata,
            is_given_up: false,
        });
        self.prune(&attempt);
        Ok(BackupSuccess {
            started_at: metadata.created_at,
            target: TARGET.to_owned(),
            key: id,
            size_bytes: metadata.size_bytes,
            is_output: metadata.is_output,
            source: Some((run::origin(volume).id, volume.node)),
            ..BackupSuccess::default()
        })
    }

    fn read(&mut self, volume: &Volume) -> Reply<Journal> {
        let host = self.host_of(volume.node);
        let is_ready = match self.story.method {
            BackupMethod::Live => true,
            BackupMethod::Command(_) => {
                source::command_task(self.state(), volume).is_some() && self.is_running(host)
            }
            BackupMethod::Stop => {
                refuse_if(
                    !self.run_until(|site| !source::is_busy(site.state(), volume)),
                    "an update uses the volume",
                )?;
                source::check_restart(self.state(), volume).map_err(|error| error.message)?;
                self.commit(run::hold(self.state(), &[volume]));
                self.run_until(|site| source::ended_users(site.state(), volume).is_some())
            }
        };
        refuse_if(!is_ready, "the tasks are not ready for the backup")?;
        self.run_for(100);
        source::obstacle(self.state(), volume).map_or(Ok(()), Err)?;
        self.verify(volume, &[volume.node])?;
        Ok(self.disk(host).ok_or("the volume is missing")?)
    }

    fn listing(&self) -> Vec<BackupMetadata> {
        self.bucket.iter().map(|backup| backup.metadata).collect()
    }

    fn prune(&mut self, attempt: &BackupAttempt) {
        let listing = self.listing();
        let expired = retention::expired(&listing, attempt.started_at, attempt.retention_rule(self.state()));
        let rival = retention::default_backup(&listing, attempt.started_at).and_then(|default| default.rival);
        let protected = retention::protection(&listing).map(|protection| ProtectedBackups {
            target: TARGET.to_owned(),
            count: protection.count as u64,
            cause: protection.cause.to_owned(),
            since: listing[protection.count].created_at,
            rival: rival.map(|index| RivalBackup {
                id: self.bucket[index].id.clone(),
                created_at: listing[index].created_at,
                is_output: listing[index].is_output,
            }),
        });
        self.commit(run::record_protection(
            self.state(),
            VOLUME,
            TARGET,
            protected.as_ref(),
        ));
        let expired: Vec<_> = self.bucket.drain(expired).collect();
        for old in expired {
            self.log(|_| format!("  pruned {}: {:?}", old.id, old.content));
            let is_last = !self
                .bucket
                .iter()
                .any(|backup| backup.content.preserves(&old.content));
            let is_lost = self.unless(is_last, |site| {
                let is_unnoticeable = site.bucket.iter().any(|backup| backup.resembles(&old));
                let accepted = old.is_given_up.then_some(DataException::Accepted);
                accepted.or(is_unnoticeable.then_some(DataException::FilesDeleted))
            });
            self.forbid(is_lost, "retention deletes the last backup of some data");
        }
    }

    /// Runs `shoal backup accept`.
    pub(super) fn accept(&mut self) -> Reply {
        let (latest, earlier) = self.bucket.split_last_mut().ok_or("there is no backup")?;
        latest.metadata.is_accepted = true;
        for backup in earlier {
            (backup.metadata.is_accepted, backup.is_given_up) = (true, true);
        }
        self.commit(run::record_protection(self.state(), VOLUME, TARGET, None));
        Ok(())
    }

    /// Returns the content of a backup. If Shoal names two candidates for the default, the operator takes the earlier.
    pub(super) fn download(&mut self, id: Option<&str>) -> Reply<Journal> {
        if let Some(id) = id {
            let backup = self.bucket.iter().find(|backup| backup.id == id);
            return Ok(backup.ok_or("there is no such backup")?.content.clone());
        }
        let default = retention::default_backup(&self.listing(), self.now()).ok_or("there is no backup")?;
        let content = self.bucket[default.rival.unwrap_or(default.latest)]
            .content
            .clone();
        let has_rows = |backup: &StoredBackup| backup.content.rows() > 0;
        let is_empty = default.rival.is_none() && content.rows() == 0 && self.bucket.iter().any(has_rows);
        let is_wrong = self.unless(is_empty, |site| {
            let is_accepted = site
                .bucket
                .iter()
                .all(|backup| backup.is_given_up || !has_rows(backup));
            let accepted = is_accepted.then_some(DataException::Accepted);
            accepted.or(site.was_restored.then_some(DataException::Chosen))
        });
        self.forbid(is_wrong, "a restore takes an empty backup by default");
        Ok(content)
    }
}
