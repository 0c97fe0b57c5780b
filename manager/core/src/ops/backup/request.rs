//! Plans the requests of operators: changes of targets and of backup settings, and runs by command.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_proto::object::backup::{BackupRun, BackupSeries, BackupTarget, SeriesSubject};
use shoal_proto::object::service::Service;
use shoal_proto::spec::backup::VolumeBackup;
use shoal_proto::suggest::suggest_names;
use shoal_proto::time::Timestamp;

use crate::ops::ErrorKind::{AlreadyInUse, FailedPrecondition, Invalid, NotFound, Transient};
use crate::ops::{PlanError, host_path};
use crate::state::{Guard, ObjectKey, State, Transaction};
use crate::text;

pub fn find_target<'s>(state: &'s State, name: &str) -> Result<&'s Arc<BackupTarget>, PlanError> {
    state.backup_target(name).ok_or_else(|| {
        NotFound.error(format!(
            "backup target {name} does not exist: see `shoal backup target ls`, or add it with `shoal backup target add`{}",
            suggest_names(name, state.backup_targets().map(|target| &target.name))
        ))
    })
}

/// Stores a target. Its version is that of the target to replace, or zero.
pub fn put_target(state: &State, target: &BackupTarget) -> Result<Transaction, PlanError> {
    let (name, secret_name) = (&target.name, &target.spec.credentials_secret);
    let meta = match target.meta.version {
        0 if state.backup_target(name).is_some() => {
            return Err(AlreadyInUse.error(format!(
                "backup target {name} already exists: change it with `shoal backup target update`"
            )));
        }
        0 => target.meta.clone(),
        _ => find_target(state, name)?.meta.clone(),
    };
    if meta.version != target.meta.version {
        return Err(Transient.error(format!("backup target {name} changed in the meantime: try again")));
    }
    let secret = state.secret_named(secret_name).ok_or_else(|| {
        let unowned = state.secrets().filter(|secret| secret.stack.is_none());
        NotFound.error(format!(
            "secret {secret_name} does not exist: create it with `shoal secret create`{}",
            suggest_names(secret_name, unowned.map(|secret| &secret.name))
        ))
    })?;
    if secret.stack.is_some() {
        return Err(FailedPrecondition.error(format!(
            "secret {secret_name} belongs to a stack: create one for the target with `shoal secret create`"
        )));
    }
    let place = |target: &BackupTarget| {
        let location = &target.spec.location;
        format!(
            "{}/{}/{}",
            location.endpoint.trim_end_matches('/'),
            location.bucket,
            location.prefix
        )
    };
    if let Some(other) = state
        .backup_targets()
        .find(|other| other.name != *name && place(other) == place(target))
    {
        return Err(AlreadyInUse.error(format!(
            "backup target {} has the same bucket and prefix, and each would delete the other's backups: choose another prefix",
            other.name
        )));
    }
    let mut transaction = Transaction::new();
    transaction.rely_on(secret.clone()).put(BackupTarget {
        meta,
        ..target.clone()
    });
    Ok(transaction)
}

/// Returns a warning if `target` lowers the stored minimum age.
pub fn min_age_warning(state: &State, target: &BackupTarget) -> Option<String> {
    let (old, new) = (
        state.backup_target(&target.name)?.spec.min_age_ms,
        target.spec.min_age_ms,
    );
    (new < old).then(|| {
        let (old, new) = (text::duration(old), text::duration(new));
        format!(
            "the minimum age falls from {old} to {new}: each volume's next backup deletes the older ones beyond its `keep`"
        )
    })
}

pub fn remove_target(state: &State, name: &str) -> Result<Transaction, PlanError> {
    let target = find_target(state, name)?;
    if let Some((service, backup)) = state.volume_backups().find(|(_, backup)| backup.target == name) {
        let (service, volume) = (&service.name, &backup.volume);
        return Err(FailedPrecondition.error(format!(
            "backup target {name} is in use by volume {volume}: remove the backup from the stack's file, or run \
             `shoal service update --backup-rm {volume} {service}`"
        )));
    }
    let mut transaction = Transaction::new();
    transaction
        .guard(Guard::Unreferenced(ObjectKey::BackupTarget(name.to_owned())))
        .delete(target.clone());
    Ok(transaction)
}

/// Fails if a write adds a backup to an unknown target, or of a volume that another service backs up.
///
/// The write also stores the volume's series. The second of two concurrent claims is therefore planned again.
pub fn admit(state: &State, transaction: &mut Transaction) -> Result<(), PlanError> {
    let mut added = Vec::new();
    for service in transaction.services() {
        let stored = state
            .service(service.id)
            .map(|stored| live_backups(stored))
            .unwrap_or_default();
        for backup in live_backups(service)
            .iter()
            .filter(|backup| !stored.contains(backup))
        {
            check_claim(state, transaction, service, &backup.volume)?;
            added.push((
                find_target(state, &backup.target)?,
                SeriesSubject::Volume(backup.volume.clone()),
            ));
        }
    }
    for (target, subject) in added {
        transaction
            .rely_on(target.clone())
            .put(state.backup_series_or_new(&subject));
    }
    Ok(())
}

/// Returns a warning for each volume whose backups a write ends, takes off their schedule, or keeps fewer of.
pub fn reduction_warnings(state: &State, transaction: &Transaction) -> Vec<String> {
    let written: BTreeMap<_, _> = transaction
        .services()
        .map(|service| (service.id, service))
        .collect();
    let warning = |old: &VolumeBackup| {
        let mut backups = written.values().flat_map(|service| live_backups(service));
        let problem = match backups.find(|new| new.volume == old.volume) {
            None => format!(
                "is no longer backed up, and its backups stay in target {}",
                old.target
            ),
            Some(new) if new.schedule.is_none() && old.schedule.is_some() => {
                "is no longer backed up on a schedule".to_owned()
            }
            Some(new) if new.keep < old.keep => format!(
                "keeps {} instead of {} from its next backup on",
                text::count(new.keep, "backup"),
                old.keep
            ),
            Some(_) => return None,
        };
        Some(format!(
            "volume {} {problem}: to undo that, set `x-shoal.backup` or `--backup-add` as before",
            old.volume
        ))
    };
    let stored = written.keys().filter_map(|id| state.service(*id));
    stored
        .flat_map(|service| live_backups(service))
        .filter_map(warning)
        .collect()
}

fn live_backups(service: &Service) -> &[VolumeBackup] {
    if service.removed_at.is_some() {
        &[]
    } else {
        &service.settings.backups
    }
}

fn check_claim(
    state: &State,
    transaction: &Transaction,
    service: &Service,
    volume: &str,
) -> Result<(), PlanError> {
    let unchanged = state
        .service_backing_up(volume)
        .filter(|stored| transaction.services().all(|written| written.id != stored.id));
    let rival = transaction.services().chain(unchanged).find(|other| {
        other.id != service.id && live_backups(other).iter().any(|backup| backup.volume == volume)
    });
    rival.map_or(Ok(()), |rival| {
        Err(AlreadyInUse.error(format!(
            "services {} and {} would both back up volume {volume}: remove one setting with `shoal service update --backup-rm`, \
             or deploy with --prune after renaming a service",
            rival.name, service.name
        )))
    })
}

/// Returns the subject and the target of `shoal backup run`. An empty `volume` selects the cluster's state, and an
/// empty `target` the default.
pub fn resolve(state: &State, volume: &str, target: &str) -> Result<(SeriesSubject, String), PlanError> {
    host_path::check_is_volume(volume, "back up")?;
    let mut targets = state.backup_targets();
    let subject = match (targets.next(), targets.next()) {
        _ if !volume.is_empty() => SeriesSubject::Volume(volume.to_owned()),
        _ if !target.is_empty() => SeriesSubject::Cluster(find_target(state, target)?.name.clone()),
        (Some(only), None) => SeriesSubject::Cluster(only.name.clone()),
        (Some(_), Some(_)) => {
            return Err(Invalid.error("there are several backup targets: choose one with --to".to_owned()));
        }
        (None, _) => {
            return Err(NotFound
                .error("there is no backup target: add one with `shoal backup target add`".to_owned()));
        }
    };
    let policy = state.backup_policy(&subject).ok_or_else(|| {
        let suggestion = suggest_names(volume, state.volume_backups().map(|(_, backup)| &backup.volume));
        NotFound.error(format!(
            "{subject} has no backup setting: add `x-shoal.backup` to the volume, or use `shoal service update --backup-add`{suggestion}"
        ))
    })?;
    let target = if target.is_empty() { policy.target } else { target };
    Ok((subject, find_target(state, target)?.name.clone()))
}

pub fn check_resumed(state: &State) -> Result<(), PlanError> {
    if state.is_paused() {
        return Err(FailedPrecondition
            .error("backups are paused after a restore: run `shoal cluster resume` first".to_owned()));
    }
    Ok(())
}

/// Queues a run, and returns its number.
pub fn start(
    state: &State,
    subject: &SeriesSubject,
    target: &str,
    now: Timestamp,
) -> Result<(Transaction, u64), PlanError> {
    check_resumed(state)?;
    let mut series = state.backup_series_or_new(subject);
    // A run in progress may lack the latest writes, so it does not stand in for the requested one.
    if series.run.is_some() {
        return Err(FailedPrecondition.error(format!(
            "a backup of {subject} is already in progress: wait until `shoal backup status` shows its result"
        )));
    }
    enqueue(&mut series, target, now).is_manual = true;
    let (mut transaction, number) = (Transaction::new(), series.runs);
    transaction.put(series);
    Ok((transaction, number))
}

pub(crate) fn enqueue<'s>(series: &'s mut BackupSeries, target: &str, now: Timestamp) -> &'s mut BackupRun {
    series.runs += 1;
    series.run.insert(BackupRun {
        target: target.to_owned(),
        queued_at: now,
        ..BackupRun::default()
    })
}
