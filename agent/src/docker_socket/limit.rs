//! Decides which requests a limited socket passes on, and remembers the last one that it refused.

use std::sync::{Mutex, PoisonError};

use http::StatusCode;
use shoal_docker_api::response::ApiError;

const REMEDY: &str = "if the service must do more than read, remove `:ro` from its mount of the Docker socket, which \
    gives it control of its host, and on a manager of the cluster";
/// The number of a refused path's characters that the task's status shows.
const PATH_CHARS_MAX: usize = 80;

/// The guard of one task's socket.
#[derive(Debug, Default)]
pub(super) struct ReadLimit {
    last_refused: Mutex<Option<String>>,
}

impl ReadLimit {
    /// Fails unless the request only lists, inspects or reads logs. `segments` is its path without the API version.
    pub(super) fn check(&self, method: &str, segments: &[&str]) -> Result<(), ApiError> {
        if only_reads(method, segments) {
            return Ok(());
        }
        let path = String::from_iter(segments.join("/").chars().take(PATH_CHARS_MAX));
        let message = format!("its read-only Docker socket refused {method} /{path}: {REMEDY}");
        *self.last_refused.lock().unwrap_or_else(PoisonError::into_inner) = Some(message);
        Err(ApiError::new(
            StatusCode::FORBIDDEN,
            format!("this Docker socket is read-only: {REMEDY}"),
        ))
    }

    /// Returns the warning for the task's status.
    pub(super) fn warning(&self) -> Option<String> {
        self.last_refused
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

/// Some `GET` routes download files or attach to a container, so this lists the harmless ones. A name may contain an
/// encoded slash, but the Engine selects those routes by their last segment.
fn only_reads(method: &str, segments: &[&str]) -> bool {
    match (method, segments) {
        ("POST", ["containers", _, "wait"]) => true,
        ("GET" | "HEAD", _) => matches!(
            segments,
            ["_ping" | "events" | "info" | "version" | "swarm" | "plugins"]
                | ["system", "df"]
                | [
                    "containers" | "images" | "distribution" | "exec" | "plugins",
                    ..,
                    "json"
                ]
                | ["containers", _, "logs" | "stats" | "top" | "changes"]
                | ["images", .., "history"]
                | [
                    "networks" | "volumes" | "configs" | "nodes" | "secrets" | "services" | "tasks",
                    ..
                ]
        ),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::ReadLimit;

    fn check(limit: &ReadLimit, request: &str) -> bool {
        let (method, path) = request.split_once(" /").unwrap();
        limit.check(method, &Vec::from_iter(path.split('/'))).is_ok()
    }

    #[test]
    fn only_lists_inspections_and_logs_pass() {
        let limit = ReadLimit::default();
        for request in [
            "HEAD /_ping",
            "GET /containers/json",
            "GET /containers/web/json",
            "GET /containers/web/logs",
            "GET /images/registry.example/team/app:1/json",
            "GET /services/web/logs",
            "GET /networks",
        ] {
            assert!(check(&limit, request), "{request}");
        }
        assert_eq!(limit.warning(), None);
        for request in [
            "GET /containers/web/archive",
            "HEAD /containers/web/archive",
            "GET /containers/web%2Farchive",
            "GET /containers/web/export",
            "GET /containers/web/attach/ws",
            "GET /images/get",
            "GET /images/app/get",
            "GET /swarm/unlockkey",
            "POST /containers/web/exec",
            "POST /services/create",
            "DELETE /volumes/data",
        ] {
            assert!(!check(&limit, request), "{request}");
        }
        assert!(limit.warning().unwrap().contains("refused DELETE /volumes/data"));
    }
}
