//! Prints the notes of [`shoal_client::plan::failover`], for which it looks up the `VOLUME`s of the images.

use std::time::Duration;

use shoal_client::api::ClusterClient;
use shoal_client::plan::failover;
use shoal_proto::object::service::ServiceSpec;
use shoal_text::escape;
use tokio::time::{Instant, timeout_at};

/// The time for all lookups. A node that has just died never responds.
const INSPECT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Takes the earlier and the new spec of each service. Only inspects images that a node already has.
pub(super) async fn print_notes<'s>(
    cluster: &mut ClusterClient,
    changes: impl IntoIterator<Item = (Option<&'s ServiceSpec>, &'s ServiceSpec)>,
) {
    let deadline = Instant::now() + INSPECT_TIMEOUT;
    for (_, spec) in changes
        .into_iter()
        .filter(|(before, after)| failover::is_due(*before, after))
    {
        let image = spec.template.container.image_reference();
        let lookup = timeout_at(deadline, cluster.image_volumes(&image, false, None)).await;
        let of_image = lookup.ok().and_then(Result::ok).unwrap_or_default();
        if let Some(note) = failover::note(spec, &of_image) {
            anstream::eprintln!("note: service {}: {}", spec.name, escape::line(&note));
        }
    }
}
