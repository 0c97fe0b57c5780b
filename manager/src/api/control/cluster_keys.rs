//! Handles CA rotation and autolock. These handlers only update the cluster object; each daemon applies the
//! change on its own.

use shoal_proto::cluster::{Autolock, ShutOut};
use shoal_proto::unlock_key::UnlockKey;
use shoal_proto::wire::autolock_request::Change;
use shoal_proto::wire::{self, Invalid};
use tonic::{Request, Response, Status};

use super::Answer;
use super::cluster::{change, the_cluster};
use crate::api::read::Freshness;
use crate::api::write::{Intent, open};
use crate::api::{Api, managers};
use crate::ca::{Authority, rotation};
use crate::clock::system_now;

pub(super) async fn rotate_ca(api: &Api, request: Request<wire::RotateCaRequest>) -> Answer<wire::Done> {
    let (caller, asked) = open(request)?;
    let intent = Intent::new(&caller, &asked.request_id, "cluster ca --rotate".to_owned())?;
    let next = Authority::create(api.inner.cluster, api.inner.leader.now());
    let next = next
        .map_err(|error| Status::internal(error.to_string()))?
        .to_state();
    let shut_out = ShutOut {
        before: system_now().max(api.inner.leader.now()),
        but: caller.key,
    };
    let outcome = change(api, &intent, |cluster| {
        rotation::begin(cluster, next.clone(), shut_out);
        Ok(())
    });
    Ok(Response::new(outcome.await?.done()))
}

pub(super) async fn autolock(api: &Api, request: Request<wire::AutolockRequest>) -> Answer<wire::UnlockKey> {
    let (caller, asked) = open(request)?;
    let how =
        Change::try_from(asked.change).map_err(|_| Invalid::new("change", "is not known to this manager"))?;
    let action = match how {
        Change::None => {
            let view = api.view(Freshness::Linearizable).await?;
            return Ok(revealed(&the_cluster(&view.state)?.autolock, Vec::new()));
        }
        Change::On => "cluster update --autolock",
        Change::Off => "cluster update --autolock=false",
        Change::Rotate => "cluster unlock-key --rotate",
    };
    let intent = Intent::new(&caller, &asked.request_id, action.to_owned())?;
    let state = change(api, &intent, |cluster| turn(&mut cluster.autolock, how))
        .await?
        .state;
    let away = managers::rows(api, &state)
        .into_iter()
        .filter(|manager| !manager.reachable);
    let warnings = away.map(|manager| {
        format!(
            "manager {} is not reachable: until it is back, its disk opens as it did before",
            manager.hostname
        )
    });
    Ok(revealed(&the_cluster(&state)?.autolock, warnings.collect()))
}

fn turn(lock: &mut Autolock, how: Change) -> Result<(), Status> {
    lock.key = match (how, &lock.key) {
        (Change::None, _) | (Change::On, Some(_)) | (Change::Off, None) => return Ok(()),
        (Change::On, None) | (Change::Rotate, Some(_)) => Some(UnlockKey(rand::random())),
        (Change::Off, Some(_)) => None,
        (Change::Rotate, None) => {
            let words = "there is no unlock key to rotate: `shoal cluster update --autolock` makes one";
            return Err(Status::failed_precondition(words));
        }
    };
    lock.generation += 1;
    Ok(())
}

fn revealed(lock: &Autolock, warnings: Vec<String>) -> Response<wire::UnlockKey> {
    let key = lock.key.as_ref().map(UnlockKey::reveal).unwrap_or_default();
    Response::new(wire::UnlockKey { key, warnings })
}
