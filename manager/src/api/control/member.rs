//! Steps shared by the handlers that create and remove single services, networks, secrets and configs.

use std::time::Duration;

use shoal_core::state::predicates::lost_since;
use shoal_core::state::{ObjectKey, State};
use shoal_proto::object::stack::StackSpec;
use shoal_proto::wire;
use tonic::Status;

use crate::api::Api;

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

/// Waits while an object is in use by a task that no service needs any more. A task on a node that is down does not
/// stop, so it ends the wait.
pub(super) async fn wait_for_stopping_tasks(api: &Api, object: ObjectKey) {
    let is_stopping = |state: &State| match state.referrer(&object) {
        Some(ObjectKey::Task(id)) => state
            .task(id)
            .is_some_and(|task| lost_since(state, task).is_none()),
        _ => false,
    };
    let stopped = api.wait_for(|state| (!is_stopping(state)).then_some(()));
    // After the timeout, the removal fails and names the task.
    tokio::time::timeout(STOP_TIMEOUT, stopped).await.ok();
}
