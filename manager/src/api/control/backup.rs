//! Handlers that start backups to a bucket, and that list them and their results.

use std::time::Duration;

use futures::future::join_all;
use shoal_core::controllers::backup::run::record_protection;
use shoal_core::ops::backup::request::{self, find_target};
use shoal_core::state::{ObjectKey, State};
use shoal_proto::calendar::SystemCalendar;
use shoal_proto::object::backup::{BackupSeries, BackupTarget};
use shoal_proto::spec::backup::BackupMethod;
use shoal_proto::spec::schedule::Calendar as _;
use shoal_proto::wire;
use shoal_remote::history::{History, Mark};
use shoal_remote::layout::{self, BackupName};
use tonic::{Request, Response, Status};

use super::backup_target::call_bucket;
use crate::api::Api;
use crate::api::filters::Filters;
use crate::api::read::ReadView;
use crate::api::redact::Redactor;
use crate::api::write::split_request;
use crate::clock::system_now;
use crate::commit::WriteContext;
use crate::controllers::backups::target::{TargetError, open_bucket};
use crate::rpc::RpcResult;
use crate::rpc::error::from_rejection;

/// The time that a request waits for the end of a run in progress.
const RUN_WAIT: Duration = Duration::from_secs(20);

pub(super) async fn list_series(
    api: &Api,
    request: Request<wire::ListRequest>,
) -> RpcResult<wire::ListBackupSeriesResponse> {
    let redactor = Redactor::for_request(&request)?;
    let request = request.into_inner();
    let filters = Filters::parse(&request.filters, &["name"])?;
    let view = api.view(request.stale).await?;
    let subjects = view.state.backup_subjects().into_iter();
    let series = subjects
        .map(|subject| view.state.backup_series_or_new(&subject))
        .filter(|series| filters.matches_name("name", &series.name))
        .filter_map(|series| series_row(&view, &redactor, &series))
        .collect();
    Ok(view.respond(wire::ListBackupSeriesResponse { series }))
}

fn series_row(view: &ReadView, redactor: &Redactor, series: &BackupSeries) -> Option<wire::BackupSeriesRow> {
    let state = &view.state;
    let policy = state.backup_policy(&series.subject)?;
    let method = match policy.method {
        Some(BackupMethod::Stop) => "stop",
        Some(BackupMethod::Live) => "live",
        Some(BackupMethod::Command(_)) => "command",
        None => "state",
    };
    let step = match &series.run {
        None => "",
        Some(run) if run.deadline.is_none() => "queued",
        Some(run) if run.hold.is_some() => "uploading, with tasks stopped",
        Some(_) => "running",
    };
    let mut last_failure = series.last_failure.as_ref().map(wire::BackupFailure::from);
    if let (Some(failure), Some(service)) = (&mut last_failure, policy.service)
        && redactor.hides(state, &ObjectKey::Service(service.id))
    {
        failure.output.clear();
    }
    let active_schedule = policy.schedule.filter(|_| !state.is_paused());
    let next_at = active_schedule.and_then(|schedule| SystemCalendar.next_after(schedule, system_now()));
    Some(wire::BackupSeriesRow {
        volume: series.subject.volume().unwrap_or_default().to_owned(),
        target: policy.target.to_owned(),
        service: policy
            .service
            .map(|service| service.name.clone())
            .unwrap_or_default(),
        method: method.to_owned(),
        schedule: policy.schedule.map(Into::into),
        next_at_ms: next_at.map(|at| at.as_ms()),
        keep: policy.keep,
        run: series.run.as_ref().map(|_| series.runs),
        step: step.to_owned(),
        last_success: series.last_success.as_ref().map(Into::into),
        last_failure,
        protection: series.protection_notice(),
        health: Some(view.status().backup(series).into()),
    })
}

pub(super) async fn start(
    api: &Api,
    request: Request<wire::StartBackupRequest>,
) -> RpcResult<wire::BackupStarted> {
    let (caller, request) = split_request(request)?;
    let argument = if request.volume.is_empty() {
        "--cluster"
    } else {
        &request.volume
    };
    let context = WriteContext::new(&caller, &request.request_id, format!("backup run {argument}"))?;
    let state = api.linearizable_view().await?.state;
    let (subject, target) =
        request::resolve(&state, &request.volume, &request.target).map_err(from_rejection)?;
    let name = subject.series_name();
    api.authorize(&state, &caller, &context.cause.action, |permissions| {
        permissions.check_backup(&name, &target)
    })?;
    if state.idempotency_record(context.request).is_none() {
        let is_idle = |state: &State| {
            state
                .backup_series(&name)
                .is_none_or(|series| series.run.is_none())
                .then_some(())
        };
        tokio::time::timeout(RUN_WAIT, api.store.wait_for(is_idle))
            .await
            .ok();
    }
    // A repeated request is not planned again, and follows the newest run.
    let mut planned = None;
    let outcome = api
        .write(&context, |plan| {
            let (transaction, run) =
                request::start(plan.state, &subject, &target, plan.now).map_err(from_rejection)?;
            planned = Some(run);
            Ok(transaction)
        })
        .await?;
    let run = planned.unwrap_or_else(|| outcome.state.backup_series_or_new(&subject).runs);
    Ok(Response::new(wire::BackupStarted { target, run }))
}

/// Marks the latest backup as accepted. Deletes nothing, because only a successful backup prunes.
pub(super) async fn accept(
    api: &Api,
    request: Request<wire::AcceptBackupsRequest>,
) -> RpcResult<wire::BackupsAccepted> {
    let (caller, request) = split_request(request)?;
    let state = api.linearizable_view().await?.state;
    let (subject, target) =
        request::resolve(&state, &request.volume, &request.target).map_err(from_rejection)?;
    let (name, volume) = (subject.series_name(), subject.volume());
    let action = format!("backup accept {}", volume.unwrap_or("--cluster"));
    let context = WriteContext::new(&caller, &request.request_id, action.clone())?;
    api.authorize(&state, &caller, &action, |permissions| {
        permissions.check_backup(&name, &target)
    })?;
    // The original cluster may still use the bucket.
    request::check_resumed(&state).map_err(from_rejection)?;
    let target = find_target(&state, &target).map_err(from_rejection)?;
    let prefix = &target.spec.location.prefix;
    let bucket = open_bucket(&state, target)?;
    let history = call_bucket(target, History::read(&bucket, prefix, api.store.cluster, volume)).await?;
    let now = system_now();
    let latest = history
        .backups
        .iter()
        .rfind(|backup| !backup.metadata.is_in_future(now));
    // A repeated request must not accept a change that came after it.
    let is_new = state.idempotency_record(context.request).is_none();
    let protected = latest
        .filter(|_| is_new)
        .and_then(|latest| history.protection(&target.name, latest.name.created_at));
    if let Some(latest) = latest.filter(|_| protected.is_some()) {
        call_bucket(target, Mark::Accepted.write(&bucket, prefix, &latest.name)).await?;
    }
    let outcome = api
        .write(&context, |plan| {
            Ok(record_protection(plan.state, &name, &target.name, None))
        })
        .await?;
    if protected.is_some() && outcome.written.is_empty() {
        api.auditor
            .record_access(&caller, &action, &subject.to_string())
            .await;
    }
    Ok(Response::new(wire::BackupsAccepted {
        released: protected.map_or(0, |protected| protected.count),
    }))
}

pub(super) async fn list(
    api: &Api,
    request: Request<wire::ListBackupsRequest>,
) -> RpcResult<wire::ListBackupsResponse> {
    let request = request.into_inner();
    let state = api.linearizable_view().await?.state;
    let targets = match request.target.as_str() {
        "" => state.backup_targets().collect(),
        name => vec![find_target(&state, name).map_err(from_rejection)?],
    };
    let listings: Vec<_> = targets
        .into_iter()
        .map(|target| list_target(api, target, request.volume.as_deref()))
        .collect();
    let mut response = wire::ListBackupsResponse::default();
    for listing in join_all(listings).await {
        match listing {
            Ok(rows) => response.backups.extend(rows),
            Err(error) => response.errors.push(error.to_string()),
        }
    }
    Ok(Response::new(response))
}

async fn list_target(
    api: &Api,
    target: &BackupTarget,
    volume: Option<&str>,
) -> Result<Vec<wire::BackupRow>, TargetError> {
    let (prefix, cluster) = (&target.spec.location.prefix, api.store.cluster);
    let bucket = open_bucket(&api.state(), target)?;
    let history = if volume.is_some() {
        let volume = volume.filter(|volume| !volume.is_empty());
        call_bucket(target, History::read(&bucket, prefix, cluster, volume)).await?
    } else {
        let directory = format!("{}{cluster}/", layout::root(prefix));
        History::from_objects(prefix, call_bucket(target, bucket.list(&directory)).await?)
    };
    let rows = history.backups.into_iter().map(|backup| wire::BackupRow {
        target: target.name.clone(),
        key: backup.key,
        prefix: prefix.clone(),
        size_bytes: backup.metadata.size_bytes,
        copy_id: backup
            .metadata
            .copy
            .map(|copy| copy.id.to_string())
            .unwrap_or_default(),
        restored_at_ms: backup
            .metadata
            .copy
            .and_then(|copy| copy.restored_at)
            .map(|at| at.as_ms()),
        accepted: backup.metadata.is_accepted,
        has_warning: backup.metadata.has_warning,
    });
    Ok(rows.collect())
}

pub(super) async fn url(
    api: &Api,
    request: Request<wire::GetBackupUrlRequest>,
) -> RpcResult<wire::BackupUrl> {
    let (caller, wire::GetBackupUrlRequest { target, key }) = split_request(request)?;
    let state = api.linearizable_view().await?.state;
    let target = find_target(&state, &target).map_err(from_rejection)?;
    let location = &target.spec.location;
    if BackupName::parse(&location.prefix, &key).is_none() {
        return Err(Status::invalid_argument(format!(
            "{key:?} is not the key of a backup: see `shoal backup ls`"
        )));
    }
    let bucket = open_bucket(&state, target)?;
    let (action, object) = (
        format!("backup download {key}"),
        format!("backup target {}", target.name),
    );
    api.auditor.record_access(&caller, &action, &object).await;
    Ok(Response::new(wire::BackupUrl {
        url: bucket.download_url(&key),
        roots_pem: location.roots_pem.clone(),
    }))
}
