//! A mock manager with a node `h1` and a stack `shop`, whose service `shop_api` went from `api:1` to `api:2`.

#[expect(dead_code, reason = "shared with the tests of the program")]
#[path = "../../../../tests/cli/mock_manager/responses.rs"]
mod responses;
#[path = "../../../../tests/cli/mock_manager/server.rs"]
mod server;

use std::sync::{Arc, Mutex};

use prost::Message as _;
use serde_json::json;
use shoal_client::api::{ClusterClient, ConnectTarget, Freshness};
use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, RevisionId};
use shoal_proto::object::node::Node;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::release::{Release, ReleasePhase, ReleasePolicy, Strategy};
use shoal_proto::object::service::{Revision, SchedulingMode, Service, TaskTemplate};
use shoal_proto::object::stack::{DeployOutcome, StackRevision};
use shoal_proto::object::update::RolloutState;
use shoal_proto::spec::schedule::{JobSchedule, Overlap, Schedule};
use shoal_proto::time::Timestamp;
use shoal_proto::wire;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::Status;
use tonic::transport::Server;

use self::server::{MockDaemon, MockManager};

pub(super) fn revision_id(number: u64) -> RevisionId {
    RevisionId::new(Timestamp::ZERO, number.into())
}

pub(super) struct MockState {
    pub(super) service: Service,
    pub(super) lacks_standby: bool,
    pub(super) node: Node,
    pub(super) stack_revisions: u64,
    /// The revision that the stack's newest one restores.
    pub(super) restores: Option<u64>,
    /// The image of each of the service's revisions. One that repeats an image is a restart.
    pub(super) images: Vec<&'static str>,
    /// Whether each of the service's revisions has its own version of a secret.
    pub(super) has_secret: bool,
    pub(super) deploy_outcome: Option<DeployOutcome>,
    /// The simulated result of a drain for the service's task.
    pub(super) drain_result: &'static str,
    pub(super) failure: Option<Status>,
    /// The responses to the next rollbacks of the stack, as the change of its service.
    pub(super) rollbacks: Vec<Result<&'static str, Status>>,
    /// For each of the next updates of the service, dry runs included: the change that makes it conflict, if any.
    pub(super) conflicts: Vec<Option<super::Change>>,
}

impl MockState {
    pub(super) fn after(change: fn(&mut Self)) -> Self {
        let mut list = wire::ListServicesResponse::decode(&responses::services()[..]).unwrap();
        let mut state = Self {
            service: list.services.remove(0).service.unwrap().try_into().unwrap(),
            node: Node {
                id: NodeId::new(Timestamp::ZERO, 1),
                meta: Default::default(),
                plan: Default::default(),
                status: Default::default(),
            },
            lacks_standby: false,
            stack_revisions: 2,
            restores: None,
            images: vec!["api:1", "api:2"],
            has_secret: false,
            deploy_outcome: None,
            drain_result: "moves",
            failure: None,
            rollbacks: Vec::new(),
            conflicts: Vec::new(),
        };
        state.service.previous_revision = Some(revision_id(1));
        change(&mut state);
        state
    }

    pub(super) fn update(&mut self) {
        let rollout = json!({
            "direction": "Update", "state": "Running", "from": revision_id(1), "to": revision_id(2),
            "started_at": 0, "failed_slots": 0,
        });
        self.service.rollout = serde_json::from_value(rollout).unwrap();
    }

    pub(super) fn pause(&mut self) {
        self.update();
        self.service.rollout.as_mut().unwrap().state = RolloutState::Paused;
    }

    pub(super) fn pause_by_failures(&mut self) {
        self.pause();
        self.service.rollout.as_mut().unwrap().reason = Some(Reason::TooManyFailures {
            failed: 1,
            total: 1,
            last: "it crashed".to_owned(),
        });
    }

    pub(super) fn release(&mut self) {
        self.update();
        self.service.release = Some(Box::new(Release {
            policy: ReleasePolicy::new(Strategy::BlueGreen),
            other_set: 2,
            step: 0,
            weight: 0,
            phase: ReleasePhase::Observing,
            since: Timestamp::ZERO,
            check_revision: None,
            check_passed_at: None,
        }));
    }

    pub(super) fn job(&mut self) {
        self.service.settings.mode = SchedulingMode::GlobalJob;
    }

    pub(super) fn schedule(&mut self) {
        self.job();
        self.service.runs = Some(Box::default());
        self.service.settings.schedule = Some(Box::new(JobSchedule {
            schedule: Schedule {
                cron: "@daily".to_owned(),
                time_zone: None,
            },
            overlap: Overlap::Skip,
            timeout_ms: None,
            deadline_ms: JobSchedule::DEFAULT_DEADLINE_MS,
        }));
    }

    fn revision(&self, number: u64) -> wire::Revision {
        let mut template = match self.has_secret {
            true => responses::template_with_secret(number.into()),
            false => TaskTemplate::default(),
        };
        let (image, earlier) = self.images[..number as usize].split_last().unwrap();
        template.container.image = (*image).to_owned();
        template.force_update = earlier.iter().filter(|other| *other == image).count() as u64;
        wire::Revision::from(&Revision {
            id: revision_id(number),
            meta: Default::default(),
            service: self.service.id,
            number,
            digest: Digest::of(format!("{image} {}", template.force_update).as_bytes()),
            template: Arc::new(template),
        })
    }

    fn respond(&mut self, method: &str) -> Result<Vec<u8>, Status> {
        self.failure.clone().map_or(Ok(()), Err)?;
        if method == "UpdateService"
            && !self.conflicts.is_empty()
            && let Some(change) = self.conflicts.remove(0)
        {
            change(self);
            self.service.meta.version += 1;
            return Err(Status::aborted(
                "service shop_api is at version 1, not 0: read it again",
            ));
        }
        let row = wire::ServiceRow {
            service: Some((&self.service).into()),
            desired_tasks: 1,
            running_tasks: 1,
            lacks_standby: self.lacks_standby,
            stack_name: "shop".to_owned(),
            ..Default::default()
        };
        let task = wire::TaskFate {
            name: "shop_api.1".to_owned(),
            end: self.drain_result.to_owned(),
            to_node_name: "<b>h2".to_owned(),
            ..Default::default()
        };
        let history = (1..=self.stack_revisions).map(|number| StackRevision {
            outcome: self.deploy_outcome.clone(),
            restores: self.restores.filter(|_| number == self.stack_revisions),
            ..responses::revision(number, number.into())
        });
        let newest = self.images.len() as u64;
        Ok(match method {
            "GetClusterStatus" => wire::ClusterStatus {
                level: shoal_proto::level::CURRENT.into(),
                ..Default::default()
            }
            .encode_to_vec(),
            "GetService" => wire::ServiceDetail {
                row: Some(row),
                revision: Some(self.revision(newest)),
                ..Default::default()
            }
            .encode_to_vec(),
            "ListServices" => wire::ListServicesResponse {
                services: vec![row],
                index: 1,
            }
            .encode_to_vec(),
            "ListRevisions" => wire::ListRevisionsResponse {
                revisions: (1..=newest).map(|number| self.revision(number)).collect(),
            }
            .encode_to_vec(),
            "Simulate" => wire::Simulation {
                tasks: vec![task],
                ..Default::default()
            }
            .encode_to_vec(),
            "GetNode" => wire::Node::from(&self.node).encode_to_vec(),
            "GetStack" => responses::stack(&history.collect::<Vec<_>>()),
            "RollbackStack" if !self.rollbacks.is_empty() => {
                responses::deployed_service(self.rollbacks.remove(0)?)
            }
            "RollbackStack" if self.has_secret => responses::secret_rollback(),
            "RollbackStack" => responses::deployed_service("rolled back"),
            "SteerJob" => {
                self.service.live_set += 1;
                Vec::new()
            }
            _ => Vec::new(),
        })
    }
}

pub(super) struct MockCluster {
    pub(super) state: Arc<Mutex<MockState>>,
    pub(super) client: ClusterClient,
    folder: tempfile::TempDir,
}

impl MockCluster {
    pub(super) async fn start(change: fn(&mut MockState)) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("a manager's socket");
        let incoming = UnixListenerStream::new(UnixListener::bind(&socket).unwrap());
        let state = Arc::new(Mutex::new(MockState::after(change)));
        let shared = Arc::clone(&state);
        let manager = MockManager {
            responder: Arc::new(move |method: &str| shared.lock().unwrap().respond(method)),
            requests_dir: folder.path().to_owned(),
        };
        let router = Server::builder().add_service(MockDaemon(manager.clone()));
        tokio::spawn(router.add_service(manager).serve_with_incoming(incoming));
        let client = ClusterClient::connect(ConnectTarget::Socket(socket), Freshness::Linearizable);
        let client = client.await.unwrap();
        Self {
            state,
            client,
            folder,
        }
    }

    /// Removes the last request of a method, and returns it without its first field, the request id.
    pub(super) fn take_request(&self, method: &str) -> Option<Vec<u8>> {
        let path = self.folder.path().join(method);
        let mut request = std::fs::read(&path).ok()?;
        std::fs::remove_file(path).unwrap();
        Some(request.split_off(2 + usize::from(request[1])))
    }
}
