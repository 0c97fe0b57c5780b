//! Sends each request of a socket to a manager, to the Engine, or to both.

use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt as _;
use http::{HeaderValue, Request};
use shoal_docker_api::forward::Forwarder;
use shoal_docker_api::response::{ApiError, Response};
use shoal_docker_api::{refuse_membership_change, split_version};
use tonic::body::Body;

use super::bridges::Bridges;
use super::engine::pass_through;
use super::limit::ReadLimit;
use super::managers::Managers;
use super::merge::Merger;

/// The first path segments of the routes that only a manager serves.
const SWARM_ROUTES: [&str; 6] = ["configs", "nodes", "secrets", "services", "swarm", "tasks"];

/// The request handler of one socket.
pub(super) struct Router {
    managers: Managers,
    forwarder: Arc<Forwarder>,
    /// `None` for a read-only socket, which has no access to the Engine.
    engine: Option<EngineAccess>,
}

/// A socket's access to the local Engine.
pub(super) struct EngineAccess {
    pub(super) socket: PathBuf,
    pub(super) bridges: Arc<Bridges>,
    /// Whether the socket also describes a worker and its networks as part of the cluster.
    pub(super) describes_worker: bool,
    /// Set if the socket may only read.
    pub(super) limit: Option<Arc<ReadLimit>>,
}

impl Router {
    /// `socket_id` identifies the socket to the manager.
    pub(super) fn new(socket_id: &str, managers: Managers, engine: Option<EngineAccess>) -> Self {
        let socket_id = HeaderValue::from_str(socket_id).expect("an id is ASCII");
        let dialer = managers.clone();
        let forwarder = Forwarder::new(Some(socket_id), move || dialer.clone().connect().boxed());
        Self {
            managers,
            forwarder: Arc::new(forwarder),
            engine,
        }
    }

    pub(super) async fn handle(self: Arc<Self>, request: Request<Body>) -> Response {
        let path = split_version(request.uri().path()).1.to_owned();
        let segments: Vec<&str> = path.split('/').filter(|segment| !segment.is_empty()).collect();
        if let Some(limit) = self.engine.as_ref().and_then(|engine| engine.limit.as_ref())
            && let Err(error) = limit.check(request.method().as_str(), &segments)
        {
            return error.into_response();
        }
        if let ("POST", ["swarm", action]) = (request.method().as_str(), segments.as_slice())
            && let Some(error) = refuse_membership_change(action)
        {
            return error.into_response();
        }
        let is_swarm_route = segments.first().is_some_and(|first| SWARM_ROUTES.contains(first));
        match &self.engine {
            None => self.forwarder.forward(request).await,
            Some(engine) if self.managers.is_local() => match is_swarm_route {
                true => self.forwarder.forward(request).await,
                false => self.handle_shared_route(engine, &segments, request).await,
            },
            // Clients match the status code and the first sentence.
            Some(_) if is_swarm_route => ApiError::unavailable(
                "This node is not a swarm manager. Run the command on a Shoal manager, or use `shoal docker-api`",
            )
            .into_response(),
            Some(engine) if engine.describes_worker => self.handle_worker_route(engine, &segments, request).await,
            Some(engine) => pass_through(&engine.socket, request).await,
        }
    }

    fn merger<'a>(&'a self, engine: &'a EngineAccess) -> Merger<'a> {
        Merger {
            engine: &engine.socket,
            bridges: &engine.bridges,
            managers: &self.managers,
            forwarder: &self.forwarder,
        }
    }

    /// Handles a route of the Engine on a worker, without a request to a manager.
    async fn handle_worker_route(
        &self,
        engine: &EngineAccess,
        segments: &[&str],
        request: Request<Body>,
    ) -> Response {
        let merger = self.merger(engine);
        let method = request.method().clone();
        match (method.as_str(), segments) {
            ("GET" | "HEAD", ["_ping"]) => merger.worker_ping(request.into_parts().0).await,
            ("GET", ["info"]) => merger.worker_info(request.into_parts().0).await,
            ("GET", ["networks"]) => merger.worker_networks(request.into_parts().0, None).await,
            ("GET", ["networks", name]) => merger.worker_networks(request.into_parts().0, Some(name)).await,
            _ => merger.container_route(segments, request).await,
        }
    }

    /// Handles a route that the Engine also has, on a manager.
    async fn handle_shared_route(
        &self,
        engine: &EngineAccess,
        segments: &[&str],
        request: Request<Body>,
    ) -> Response {
        let merger = self.merger(engine);
        let method = request.method().clone();
        match (method.as_str(), segments) {
            ("GET" | "HEAD", ["_ping"]) => merger.ping(request.into_parts().0).await,
            ("GET", ["info"]) => merger.info(request.into_parts().0).await,
            ("GET", ["events"]) => merger.events(request.into_parts().0).await,
            ("GET", ["networks"]) => merger.list_networks(request.into_parts().0).await,
            ("GET" | "DELETE", ["networks", name]) => {
                merger
                    .inspect_or_remove_network(request.into_parts().0, name)
                    .await
            }
            ("POST", ["networks", "prune"]) => merger.prune_networks(request.into_parts().0).await,
            ("POST", ["networks", "create"]) => merger.create_network(request).await,
            _ => merger.container_route(segments, request).await,
        }
    }
}
