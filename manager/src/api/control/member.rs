//! Steps shared by the handlers that create and remove single services, networks, secrets and configs. These
//! are the kinds of object that can be members of a stack.

use std::time::Duration;

use shoal_core::state::predicates::lost_since;
use shoal_core::state::{ObjectKey, State};
use shoal_proto::object::stack::StackSpec;
use shoal_proto::wire;
use tonic::Status;

use crate::api::Api;
use crate::names::node_name;

/// How long a removal waits for stopping tasks.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Validates the `stack` field of a create request, which may be empty.
pub(super) fn validate_stack_name(name: &str) -> Result<(), Status> {
    if !name.is_empty() {
        let spec = wire::StackSpec {
            name: name.to_owned(),
            ..wire::StackSpec::default()
        };
        StackSpec::try_from(spec).map_err(|error| error.within("stack"))?;
    }
    Ok(())
}

/// Fails if an object is in use by a task that no service needs any more, and that cannot stop because its node
/// is down. With `wait`, also waits for such tasks on other nodes to stop.
pub(super) async fn check_stopping_tasks(api: &Api, object: ObjectKey, wait: bool) -> Result<(), Status> {
    // Returns `None` to keep waiting: a task still refers to the object, and its node is not down.
    let outcome = |state: &State| {
        let Some(ObjectKey::Task(id)) = state.referrer(&object) else {
            return Some(Ok(()));
        };
        let task = state.task(id).filter(|task| lost_since(state, task).is_some())?;
        let node = node_name(state, task.plan.node?);
        Some(Err(Status::failed_precondition(format!(
            "{object} is in use by task {id} on node {node}, which is down: start the node, or remove it with \
             `shoal node rm --force {node}`"
        ))))
    };
    if !wait {
        return outcome(&api.state()).unwrap_or(Ok(()));
    }
    // After the timeout, the removal itself fails and names the task.
    tokio::time::timeout(STOP_TIMEOUT, api.store.wait_for(outcome))
        .await
        .unwrap_or(Ok(()))
}
