//! Inspects containers for the event loop, and tells a container that hangs from an Engine that does.

use std::pin::pin;
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use shoal_proto::id::TaskId;
use tokio::time::timeout;

use super::{Executor, ExecutorEvent, limited};
use crate::engine::{ContainerState, EngineError};

/// The time after which an inspection is reported as hanging. It continues, and its result still counts.
pub(super) const PATIENCE: Duration = Duration::from_secs(5);

/// The containers with a background inspection, each with whether another must follow.
pub(super) type InspectionQueue = std::collections::BTreeMap<String, bool>;

impl Executor {
    /// Inspects a container in the background and sends the result to the loop. A container has one such inspection
    /// at a time, so they do not pile up while it hangs.
    pub fn inspect(&self, container: String, task: TaskId) {
        let mut queue = self.inspection_queue();
        if let Some(repeat) = queue.get_mut(&container) {
            *repeat = true;
            return;
        }
        queue.insert(container.clone(), false);
        let this = self.clone();
        tokio::spawn(async move {
            loop {
                let inspection = this.inspect_now(container.clone(), task);
                limited(&this.inspection_permits, PATIENCE, inspection).await;
                let mut queue = this.inspection_queue();
                if queue.insert(container.clone(), false) != Some(true) {
                    queue.remove(&container);
                    return;
                }
            }
        });
    }

    fn inspection_queue(&self) -> MutexGuard<'_, InspectionQueue> {
        self.inspections.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Inspects a container and sends the result to the loop.
    pub(super) async fn inspect_now(&self, container: String, task: TaskId) {
        let id = container.clone();
        let mut inspection = pin!(async {
            let observed = self.engine.inspect(&id).await?;
            let exited_or_gone = observed
                .as_ref()
                .is_none_or(|observed| observed.state == ContainerState::Exited);
            // Fetch the instance id after the inspection. An Engine that is shutting down stops its
            // containers and then fails this call, so their exits are not blamed on the tasks.
            let instance = if exited_or_gone {
                Some(self.engine.instance_id().await?)
            } else {
                None
            };
            Ok::<_, EngineError>((observed, instance))
        });
        let overdue = async {
            tokio::time::sleep(PATIENCE).await;
            self.report_silence(&container, task).await;
            std::future::pending().await
        };
        let result = tokio::select! {
            result = &mut inspection => result,
            result = overdue => result,
        };
        match result {
            Ok((observed, instance)) => self.send(ExecutorEvent::Inspected {
                container,
                task,
                observed: observed.map(Box::new),
                instance,
            }),
            Err(EngineError::Unreachable(_)) => self.report_silence(&container, task).await,
            Err(error) => self.report_failure(&container, task, error.to_string()),
        }
    }

    /// Reports an inspection without a response as a problem of the container, unless other calls fail too.
    async fn report_silence(&self, container: &str, task: TaskId) {
        let error = match timeout(PATIENCE, self.engine.instance_id()).await {
            Ok(Ok(_)) => return self.report_failure(container, task, "the call hangs".to_owned()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {PATIENCE:?}"),
        };
        self.send(ExecutorEvent::EngineUnreachable(error));
    }

    fn report_failure(&self, container: &str, task: TaskId, cause: String) {
        tracing::error!(container, %task, cause, "failed to inspect container");
        let container = container.to_owned();
        self.send(ExecutorEvent::InspectFailed {
            container,
            task,
            cause,
        });
    }
}
