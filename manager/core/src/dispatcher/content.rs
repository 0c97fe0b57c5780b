//! Access control for secrets and configs. A node may fetch only the versions used by its non-terminal tasks
//! that should run.

use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, VersionId};
use shoal_proto::object::content::{ContentForm, ContentVersion};
use shoal_proto::spec::container::ContainerSpec;

use crate::state::State;

/// One version of a secret or config that a task uses.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ContentRef {
    pub version: VersionId,
    pub digest: Digest,
    pub size_bytes: u64,
    /// Whether the data is a template that the agent renders.
    pub form: ContentForm,
}

/// Returns the secret and config versions that `container` uses, sorted and deduplicated. Skips versions that
/// are missing from the state.
pub fn contents_of(state: &State, container: &ContainerSpec) -> Vec<ContentRef> {
    let secrets = container.secrets.iter().filter_map(|reference| {
        let secret = state.secret(reference.secret?)?;
        find_version(&secret.versions, reference.version?)
    });
    let configs = container.configs.iter().filter_map(|reference| {
        let config = state.config(reference.config?)?;
        find_version(&config.versions, reference.version?)
    });
    let mut contents: Vec<_> = secrets.chain(configs).collect();
    contents.sort();
    contents.dedup();
    contents
}

/// Returns the digest of `version` if `node` may fetch it: a non-terminal task on the node uses it and should
/// run.
pub fn may_fetch(state: &State, node: NodeId, version: VersionId) -> Option<Digest> {
    state
        .tasks_on_node(node)
        .filter(|task| !task.status.state.is_terminal() && task.plan.desired.wants_to_run())
        .filter_map(|task| state.template_of(task))
        .flat_map(|template| contents_of(state, &template.container))
        .find(|content| content.version == version)
        .map(|content| content.digest)
}

fn find_version(versions: &[ContentVersion], id: VersionId) -> Option<ContentRef> {
    let stored = versions.iter().find(|version| version.id == id)?;
    Some(ContentRef {
        version: id,
        digest: stored.digest,
        size_bytes: stored.size_bytes,
        form: stored.form,
    })
}
