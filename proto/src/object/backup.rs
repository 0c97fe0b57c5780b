//! Backup targets, the progress of backups, and the validation of their settings. The bucket holds the list of backups.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::{NodeId, VolumeId};
use crate::object::Meta;
use crate::object::service::ServiceSpec;
use crate::spec::backup::{BackupMethod, BackupSpecError, BackupTargetSpec, KEEP_MAX, VolumeBackup};
use crate::spec::schedule::{HandledInstants, Schedule};
use crate::time::Timestamp;

/// A bucket, with the keys for which its backups are encrypted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupTarget {
    pub meta: Meta,
    pub name: String,
    pub spec: BackupTargetSpec,
}

/// The data that a series backs up.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SeriesSubject {
    /// The volume with this name.
    Volume(String),
    /// The cluster's state, to the target with this name.
    Cluster(String),
}

impl SeriesSubject {
    pub fn series_name(&self) -> String {
        match self {
            Self::Volume(volume) => volume.clone(),
            // The name of a volume has no slash.
            Self::Cluster(target) => format!("cluster/{target}"),
        }
    }

    pub fn volume(&self) -> Option<&str> {
        match self {
            Self::Volume(volume) => Some(volume),
            Self::Cluster(_) => None,
        }
    }
}

impl fmt::Display for SeriesSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume(volume) => write!(f, "volume {volume}"),
            Self::Cluster(_) => write!(f, "the cluster's state"),
        }
    }
}

/// The backups of one subject. `handled` is in wall-clock time, and `due_at` in cluster time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSeries {
    pub meta: Meta,
    /// See [`SeriesSubject::series_name`].
    pub name: String,
    pub subject: SeriesSubject,
    /// The schedule to which `handled` and `due_at` refer.
    pub schedule: Option<Schedule>,
    pub handled: HandledInstants,
    /// The time of the next scheduled run.
    pub due_at: Option<Timestamp>,
    /// The number of the newest run.
    pub runs: u64,
    pub run: Option<BackupRun>,
    /// The end of the last hold, in cluster time.
    pub released_at: Option<Timestamp>,
    /// The uploads that are neither completed nor aborted, oldest first.
    pub uploads: Vec<OpenUpload>,
    pub last_success: Option<BackupSuccess>,
    pub last_failure: Option<BackupFailure>,
    #[serde(default)]
    pub protected: Option<ProtectedBackups>,
}

impl BackupSeries {
    pub fn new(subject: SeriesSubject) -> Self {
        Self {
            meta: Meta::default(),
            name: subject.series_name(),
            subject,
            schedule: None,
            handled: HandledInstants::default(),
            due_at: None,
            runs: 0,
            run: None,
            released_at: None,
            uploads: Vec::new(),
            last_success: None,
            last_failure: None,
            protected: None,
        }
    }

    /// Returns the last failure, unless a later run succeeded.
    pub fn current_failure(&self) -> Option<&BackupFailure> {
        let succeeded = self.last_success.as_ref().map(|success| success.run);
        self.last_failure
            .as_ref()
            .filter(|failure| Some(failure.run) > succeeded)
    }

    pub fn protection_notice(&self) -> Option<String> {
        Some(self.protected.as_ref()?.notice(&self.subject))
    }

    /// Lets the volume's tasks start again.
    pub fn release(&mut self, now: Timestamp) {
        if self.run.as_mut().and_then(|run| run.hold.take()).is_some() {
            self.released_at = Some(now);
        }
    }

    /// Returns the node on which no task may use the volume.
    pub fn held_node(&self) -> Option<NodeId> {
        self.run.as_ref()?.hold
    }
}

/// The backups from before a change that no operator has accepted, as the last pruning found them. Only messages use
/// this record: retention reads the bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtectedBackups {
    pub target: String,
    pub count: u64,
    /// A clause such as `the volume was replaced`.
    pub cause: String,
    /// The wall-clock time of the first backup after the change.
    pub since: Timestamp,
    pub rival: Option<RivalBackup>,
}

impl ProtectedBackups {
    pub fn notice(&self, subject: &SeriesSubject) -> String {
        let Self {
            target, count, cause, ..
        } = self;
        let argument = subject.volume().unwrap_or("--cluster");
        let noun = if *count == 1 { "backup" } else { "backups" };
        let otherwise = match self.rival.as_ref().filter(|_| subject.volume().is_some()) {
            Some(RivalBackup {
                id, is_output: true, ..
            }) => format!(
                "load the dump from `shoal backup download {argument} --id {id} -i backup.key -o {argument}.dump`"
            ),
            Some(RivalBackup { id, .. }) => format!(
                "stop its service and run `shoal backup restore {argument} --id {id} --replace -i backup.key`"
            ),
            None => format!("see `shoal backup ls {argument}`"),
        };
        format!(
            "{subject} keeps {count} {noun} from before {cause}: if the current data is right, run \
             `shoal backup accept {argument} --target {target}`; if not, {otherwise}"
        )
    }
}

/// A protected backup that may have data which the latest one lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RivalBackup {
    pub id: String,
    pub created_at: Timestamp,
    pub is_output: bool,
}

/// A backup that is queued or in progress.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRun {
    pub target: String,
    pub is_manual: bool,
    pub queued_at: Timestamp,
    /// The number of times that a leader began the copy.
    pub attempts: u32,
    /// The time at which the attempt fails. `None` while the run is queued.
    pub deadline: Option<Timestamp>,
    /// The node on which the volume's tasks are stopped.
    pub hold: Option<NodeId>,
}

/// A multipart upload. Its parts take up space in the bucket until it is completed or aborted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenUpload {
    pub target: String,
    pub key: String,
    pub id: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSuccess {
    pub run: u64,
    /// The wall-clock time in the key.
    pub started_at: Timestamp,
    pub ended_at: Timestamp,
    pub target: String,
    pub key: String,
    pub size_bytes: u64,
    /// Whether the object holds a command's output.
    pub is_output: bool,
    /// The reason why old backups could not be deleted.
    pub prune_error: Option<String>,
    /// The copy of the volume that was read.
    pub source: Option<(VolumeId, NodeId)>,
    /// The reasons why the backup may lack data.
    #[serde(default)]
    pub warnings: Vec<String>,
}

impl BackupSuccess {
    /// Returns the backup's ID, which is the time at the start of its file name.
    pub fn id(&self) -> Option<&str> {
        self.key.rsplit('/').next()?.split_inclusive('Z').next()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupFailure {
    pub run: u64,
    pub ended_at: Timestamp,
    /// Holds no output of a command, because viewers and notifications receive it.
    pub error: String,
    /// The end of a failed command's standard error.
    pub output: String,
}

/// Checks the backup settings of a service against its mounts and its mode.
pub fn validate(spec: &ServiceSpec) -> Result<(), BackupSpecError> {
    let mut backups = spec.settings.backups.iter();
    backups.try_for_each(|backup| validate_backup(spec, backup))
}

fn validate_backup(spec: &ServiceSpec, backup: &VolumeBackup) -> Result<(), BackupSpecError> {
    let (settings, volume) = (&spec.settings, backup.volume.as_str());
    let mounts = &spec.template.container.mounts;
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let problem = match &backup.method {
        _ if !mounts.iter().any(|mount| mount.local_volume() == Some(volume)) => {
            "the service mounts no local volume of this name; mount it, or remove its backup"
        }
        _ if !volume.starts_with(char::is_alphanumeric) || !volume.chars().all(is_name_char) => {
            "a backup reads one volume; give it a plain name, without placeholders"
        }
        _ if settings.mode.scale().is_none() => {
            "a global service has a copy on every node, and a backup reads one; use a replicated service"
        }
        _ if settings
            .backups
            .iter()
            .filter(|other| other.volume == volume)
            .count()
            > 1 =>
        {
            "it has several backup settings; keep one"
        }
        _ if !(1..=KEEP_MAX).contains(&backup.keep) => &format!("`keep` must be from 1 to {KEEP_MAX}"),
        _ if backup.timeout_ms < 1000 => "`timeout` must be at least 1s",
        BackupMethod::Command(command) if command.first().is_none_or(String::is_empty) => {
            "the command is empty"
        }
        BackupMethod::Command(_) if settings.mode.is_job() => {
            "a command needs a task that keeps running, which a job lacks; use `stop` or `live`"
        }
        _ => return Ok(()),
    };
    Err(BackupSpecError {
        volume: volume.to_owned(),
        problem: problem.to_owned(),
    })
}
