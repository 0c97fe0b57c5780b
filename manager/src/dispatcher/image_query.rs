//! The credentials with which a node queries a registry for an image.

use shoal_core::ops::access::Permissions;
use shoal_core::state::{ObjectKey, State};
use shoal_proto::object::operator::Operator;
use shoal_proto::object::registry::registry_of;
use shoal_proto::spec::container::without_tag;
use shoal_proto::wire;

use super::credential;

/// An image, and the credentials to try for it, in order.
#[derive(Clone)]
pub(crate) struct ImageQuery {
    pub(crate) image: String,
    pub(crate) credentials: Vec<wire::RegistryCredential>,
}

impl ImageQuery {
    /// Uses the `given` credential alone. Without one, uses the cluster's, and then that of the newest service which
    /// runs the same repository and which the `deployer` manages: another account's deploy may have replaced the
    /// cluster's.
    pub(crate) fn new(
        state: &State,
        deployer: Option<&Operator>,
        image: String,
        given: Option<wire::RegistryCredential>,
    ) -> Self {
        if let Some(given) = given.filter(|given| !given.host.is_empty()) {
            let credentials = vec![given];
            return Self { image, credentials };
        }
        let is_managed = |id| {
            deployer.is_none_or(|deployer| {
                let permissions = Permissions::new(state, deployer);
                permissions.check_managed(&ObjectKey::Service(id)).is_ok()
            })
        };
        let own = state.services().rev().find_map(|service| {
            let own = service.credential_for(&image)?;
            let running = &state.revision(service.revision)?.template.container.image;
            (repository(running) == repository(&image) && is_managed(service.id)).then_some(&own.registry)
        });
        let stored = state.registry(registry_of(&image)).into_iter().chain(own);
        let mut credentials: Vec<_> = stored.map(|stored| credential(stored)).collect();
        credentials.dedup();
        Self { image, credentials }
    }

    /// Calls `request` with each credential until it succeeds, or once without any. Returns the last error.
    /// An agent returns only the text of an error, so any failure tries the next credential. There are at most two.
    pub(crate) async fn send<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        request: impl Fn(wire::ResolveImageOnNode) -> F,
    ) -> Result<T, E> {
        let mut attempt = 0;
        loop {
            let (image, credential) = (self.image.clone(), self.credentials.get(attempt).cloned());
            let result = request(wire::ResolveImageOnNode { image, credential }).await;
            attempt += 1;
            if result.is_ok() || attempt >= self.credentials.len() {
                return result;
            }
        }
    }
}

fn repository(image: &str) -> &str {
    without_tag(image.split_once('@').map_or(image, |(name, _digest)| name))
}
