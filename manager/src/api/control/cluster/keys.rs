//! Handles root CA rotation and autolock. With autolock, each manager keeps the keys on its disk encrypted
//! with the cluster's unlock key, which an operator must enter after a restart.
//!
//! These handlers only update the cluster object; each daemon applies the change on its own.

use shoal_proto::object::cluster::{Autolock, OperatorRevocation};
use shoal_proto::unlock_key::UnlockKey;
use shoal_proto::wire::autolock_request::Change;
use shoal_proto::wire::{self, InvalidField};
use tonic::{Request, Response, Status};

use super::modify_cluster;
use crate::api::read::require_cluster;
use crate::api::write::split_request;
use crate::api::{Api, managers};
use crate::ca::{Authority, rotation};
use crate::clock::system_now;
use crate::commit::{WriteContext, WriteOutcome};
use crate::rpc::{RpcResult, error};

/// Generates a new root CA and starts the rotation to it, unless a rotation is in progress.
pub(crate) async fn rotate_ca(api: &Api, request: Request<wire::RotateCaRequest>) -> RpcResult<wire::Done> {
    let (caller, request) = split_request(request)?;
    let context = WriteContext::new(&caller, &request.request_id, "cluster ca --rotate".to_owned())?;
    let next = Authority::create(api.store.cluster, system_now());
    let next = next.map_err(error::internal)?.to_state();
    // The rotation revokes all existing operator certificates except the caller's.
    let revocation = OperatorRevocation {
        before: system_now().max(api.store.leader.now()),
        except: caller.key,
    };
    let outcome = modify_cluster(api, &context, |cluster| {
        rotation::begin(cluster, next.clone(), revocation);
        Ok(())
    });
    Ok(Response::new(outcome.await?.to_done()))
}

/// Enables or disables autolock, or rotates the unlock key. `Change::None` only reads the key. Returns the
/// resulting key, which is empty while autolock is off.
pub(crate) async fn autolock(
    api: &Api,
    request: Request<wire::AutolockRequest>,
) -> RpcResult<wire::UnlockKey> {
    let (caller, request) = split_request(request)?;
    let requested_change = Change::try_from(request.change)
        .map_err(|_| InvalidField::new("change", "is not known to this manager"))?;
    let action = match requested_change {
        Change::None => {
            let view = api.linearizable_view().await?;
            api.auditor
                .record_access(&caller, "cluster unlock-key", "cluster")
                .await;
            return Ok(unlock_key_response(
                &require_cluster(&view.state)?.autolock,
                Vec::new(),
            ));
        }
        Change::On => "cluster update --autolock",
        Change::Off => "cluster update --autolock=false",
        Change::Rotate => "cluster unlock-key --rotate",
    };
    let context = WriteContext::new(&caller, &request.request_id, action.to_owned())?;
    let outcome = modify_cluster(api, &context, |cluster| {
        apply_autolock_change(&mut cluster.autolock, requested_change)
    });
    let WriteOutcome {
        state, is_recorded, ..
    } = outcome.await?;
    if !is_recorded {
        // The response discloses the key, even though nothing changed.
        api.auditor.record_access(&caller, action, "cluster").await;
    }
    let unreachable = managers::rows(api, &state)
        .into_iter()
        .filter(|manager| !manager.reachable);
    let warnings = unreachable.map(|manager| {
        format!(
            "manager {} is not reachable: its disk keeps the previous autolock setting and key until it \
             reconnects",
            manager.hostname
        )
    });
    Ok(unlock_key_response(
        &require_cluster(&state)?.autolock,
        warnings.collect(),
    ))
}

/// Sets or clears the unlock key. A real change also increments the generation, which makes the managers
/// apply it.
fn apply_autolock_change(lock: &mut Autolock, requested_change: Change) -> Result<(), Status> {
    lock.key = match (requested_change, &lock.key) {
        (Change::None, _) | (Change::On, Some(_)) | (Change::Off, None) => return Ok(()),
        (Change::On, None) | (Change::Rotate, Some(_)) => Some(UnlockKey(rand::random())),
        (Change::Off, Some(_)) => None,
        (Change::Rotate, None) => {
            let message =
                "there is no unlock key to rotate: run `shoal cluster update --autolock` to create one";
            return Err(Status::failed_precondition(message));
        }
    };
    lock.generation += 1;
    Ok(())
}

fn unlock_key_response(lock: &Autolock, warnings: Vec<String>) -> Response<wire::UnlockKey> {
    let key = lock.key.as_ref().map(UnlockKey::reveal).unwrap_or_default();
    Response::new(wire::UnlockKey { key, warnings })
}
