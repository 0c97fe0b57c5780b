//! The controller that keeps an image on a second node, so that its service survives the loss of its node and the
//! registry together. It makes one copy at a time.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_core::controllers::image_copy;
use shoal_proto::id::{NodeId, RevisionId};
use shoal_proto::object::service::Revision;
use tokio::time::Instant;

use super::ControllerContext;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The time after which the nodes are queried again, because someone may have deleted the image.
const RECHECK_INTERVAL: Duration = Duration::from_secs(600);
/// The same for an image that has no spare, and could get one.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The last check of one revision. A change of its nodes makes the next one due.
struct Check {
    nodes: Vec<NodeId>,
    next_at: Instant,
}

pub(super) async fn run(context: ControllerContext) {
    let mut checks = BTreeMap::<RevisionId, Check>::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let (state, mut previous) = (context.store.state(), std::mem::take(&mut checks));
        let revisions: Vec<_> = image_copy::needing_spares(&state).into_iter().cloned().collect();
        drop(state);
        context.dispatcher.image_copies.without_spare.send_modify(|lone| {
            lone.retain(|id, _| revisions.iter().any(|revision| revision.id == *id));
        });
        for revision in revisions {
            let nodes = image_copy::spare_candidates(&context.store.state(), &revision);
            let check = match previous.remove(&revision.id) {
                Some(check) if check.nodes == nodes && Instant::now() < check.next_at => check,
                _ => {
                    let has_spare = nodes.len() > 1 && ensure_spare(&context, &revision, &nodes).await;
                    let next_at = Instant::now()
                        + if has_spare || !revision.template.container.has_fixed_image() {
                            RECHECK_INTERVAL
                        } else {
                            RETRY_INTERVAL
                        };
                    Check { nodes, next_at }
                }
            };
            checks.insert(revision.id, check);
        }
    }
}

/// Copies the image if only one of `nodes` has it. Returns whether two have it afterwards.
///
/// Pulls it if the copy fails: the containerd store cannot export a layer that it has only in unpacked form.
async fn ensure_spare(context: &ControllerContext, revision: &Revision, nodes: &[NodeId]) -> bool {
    let image = revision.template.container.image_reference();
    let reports = context.dispatcher.look_for_image(nodes, &image).await;
    let (holders, others): (Vec<_>, Vec<_>) = reports.into_iter().partition(|(_, found)| found.present);
    let without_spare = &context.dispatcher.image_copies.without_spare;
    let forget = || without_spare.send_if_modified(|lone| lone.remove(&revision.id).is_some());
    let [(holder, found)] = &holders[..] else {
        forget();
        return holders.len() > 1;
    };
    without_spare.send_modify(|lone| lone.extend([(revision.id, *holder)]));
    let free_bytes = others.iter().map(|(node, found)| (*node, found.free_bytes));
    let to = image_copy::choose_spare(
        &context.store.state(),
        revision,
        (*holder, found.size_bytes),
        free_bytes,
    );
    if let Some(to) = to
        && (context.dispatcher.try_copy_image(revision, to).await
            || context.dispatcher.pull_image(revision, to).await)
    {
        forget();
        return true;
    }
    false
}
