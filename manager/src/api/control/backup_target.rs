//! Handlers for backup targets. No response contains credentials.

use std::time::Duration;

use shoal_core::ops::backup::request::{min_age_warning, put_target, remove_target};
use shoal_proto::cluster_backup::Encryption;
use shoal_proto::object::backup::BackupTarget;
use shoal_proto::wire;
use shoal_remote::bucket::BucketError;
use shoal_remote::layout;
use tonic::{Request, Response, Status};

use crate::api::Api;
use crate::api::filters::Filters;
use crate::api::write::{client_level, keep_newer_fields, split_request};
use crate::commit::WriteContext;
use crate::controllers::backups::target::{TargetError, open_bucket, probe, target_error};
use crate::rpc::RpcResult;
use crate::rpc::error::from_rejection;

/// The time that a handler waits for a bucket.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) async fn list(
    api: &Api,
    request: Request<wire::ListRequest>,
) -> RpcResult<wire::ListBackupTargetsResponse> {
    let request = request.into_inner();
    let filters = Filters::parse(&request.filters, &["name"])?;
    let view = api.view(request.stale).await?;
    let targets = view
        .state
        .backup_targets()
        .filter(|target| filters.matches_name("name", &target.name));
    let rows = targets.map(|target| {
        let backups = view
            .state
            .volume_backups()
            .filter(|(_, backup)| backup.target == target.name);
        wire::BackupTargetRow {
            name: target.name.clone(),
            version: target.meta.version,
            spec: Some((&target.spec).into()),
            volumes: backups.map(|(_, backup)| backup.volume.clone()).collect(),
        }
    });
    Ok(view.respond(wire::ListBackupTargetsResponse {
        targets: rows.collect(),
    }))
}

pub(super) async fn put(api: &Api, request: Request<wire::PutBackupTargetRequest>) -> RpcResult<wire::Done> {
    let level = client_level(&request);
    let (caller, mut request) = split_request(request)?;
    if let Some(stored) = api.linearizable_view().await?.state.backup_target(&request.name) {
        let stored = wire::BackupTargetSpec::from(&stored.spec);
        request.spec = request
            .spec
            .map(|spec| keep_newer_fields(&stored, spec, level))
            .transpose()?;
    }
    let verb = if request.version.is_some() {
        "update"
    } else {
        "add"
    };
    let context = WriteContext::new(
        &caller,
        &request.request_id,
        format!("backup target {verb} {}", request.name),
    )?;
    let target = BackupTarget::try_from(request)?;
    Encryption::to_recipients(&target.spec.recipients)
        .map_err(|error| Status::invalid_argument(target_error(&target, error).to_string()))?;
    // The bucket receives no request for a target that the cluster would refuse.
    let dry_run = context.clone().with_dry_run(true);
    let state = api
        .write(&dry_run, |plan| {
            put_target(plan.state, &target).map_err(from_rejection)
        })
        .await?
        .state;
    let spec = &target.spec;
    let is_known = state.backup_target(&target.name).is_some_and(|stored| {
        stored.spec.location == spec.location && stored.spec.credentials_secret == spec.credentials_secret
    });
    let mut warnings = Vec::new();
    if !is_known {
        let bucket =
            open_bucket(&state, &target).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let key = format!(
            "{}{}/probe",
            layout::root(&spec.location.prefix),
            api.store.cluster
        );
        warnings.extend(call_bucket(&target, probe(&bucket, &key)).await?);
    }
    warnings.extend(min_age_warning(&state, &target));
    if verb == "add" && spec.cluster_schedule.is_some() {
        warnings.push(format!("the target has no backup of the cluster's state yet: take one with `shoal backup run --cluster --to {}`", target.name));
    }
    let outcome = api
        .write(&context, |plan| {
            put_target(plan.state, &target).map_err(from_rejection)
        })
        .await?;
    Ok(Response::new(wire::Done {
        warnings,
        ..outcome.to_done()
    }))
}

pub(super) async fn remove(api: &Api, request: Request<wire::RemoveRequest>) -> RpcResult<wire::Done> {
    let (caller, request) = split_request(request)?;
    let name = &request.r#ref;
    let context = WriteContext::new(&caller, &request.request_id, format!("backup target rm {name}"))?;
    let outcome = api
        .write(&context, |plan| {
            remove_target(plan.state, name).map_err(from_rejection)
        })
        .await?;
    Ok(Response::new(outcome.to_done()))
}

/// Limits the time of a request to a bucket, and names the target in its error.
pub(super) async fn call_bucket<T>(
    target: &BackupTarget,
    call: impl Future<Output = Result<T, BucketError>>,
) -> Result<T, TargetError> {
    match tokio::time::timeout(BUCKET_TIMEOUT, call).await {
        Ok(result) => result.map_err(|error| target_error(target, error)),
        Err(_) => Err(target_error(
            target,
            "the bucket does not respond: check its endpoint and the managers' network",
        )),
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::level;

    use super::*;

    #[test]
    fn only_a_client_that_knows_the_minimum_age_clears_it() {
        let spec = |cluster_keep, min_age_ms| wire::BackupTargetSpec {
            cluster_keep,
            min_age_ms,
            ..Default::default()
        };
        for (level, min_age_ms) in [(level::FIRST, 5_000), (level::FOURTH, 0)] {
            let updated = keep_newer_fields(&spec(14, 5_000), spec(3, 0), level).unwrap();
            assert_eq!(updated, spec(3, min_age_ms));
        }
    }
}
