//! Test fixture for stack operations, with an example stack named `shop`.
//!
//! The state has no nodes, so no task ever runs, and the clock stays at 1,000 ms. Stack requests are made by
//! the operator `me`. A `plan_*` method only returns the plan; its counterpart without the prefix also
//! applies it.

use shoal_proto::digest::Digest;
use shoal_proto::object::Cause;
use shoal_proto::object::content::ContentForm;
use shoal_proto::object::network::NetworkSpec;
use shoal_proto::object::service::{
    IngressPort, NetworkTarget, SchedulingMode, ServiceSettings, ServiceSpec, TaskNetwork, TaskTemplate,
};
use shoal_proto::object::stack::{ContentSpec, DeployState, Stack, StackSpec};
use shoal_proto::spec::container::{ConfigUse, FileTarget, SecretUse};
use shoal_proto::time::Timestamp;

use super::deploy::{DeployRequest, Prune, deploy};
use super::planner::{RequestMode, StackCaller, StackPlan};
use super::response::StackChange;
use super::rollback::{self, RollbackCause, StackRollbackRequest};
use super::stop;
use crate::ids::IdSource;
use crate::leader::Leader;
use crate::ops::service::revise::{self, RollbackScope};
use crate::ops::service::stop::RunState;
use crate::ops::{PlanContext, PlanError};
use crate::seen::Seen;
use crate::state::blob::{BlobBytes, Chunk};
use crate::state::{Change, Proposal, State, Transaction};

/// A state to which tests apply stack operations.
pub(crate) struct StackFixture {
    pub(crate) state: State,
    pub(crate) ids: IdSource,
    /// Number of leaders so far. Gives each leader its own id seed.
    leaders: u64,
}

impl StackFixture {
    pub(crate) fn new() -> Self {
        Self {
            state: State::default(),
            ids: IdSource::from_seed(1),
            leaders: 1,
        }
    }

    /// Applies a transaction as one log entry. Panics on a conflict.
    pub(crate) fn apply(&mut self, transaction: Transaction) {
        let proposal = Proposal::new(Timestamp::from_ms(1_000), Cause::default(), vec![transaction]);
        for result in self.state.apply(self.state.index() + 1, &proposal).results {
            result.unwrap();
        }
    }

    /// Stores `bytes` as the data of a secret or config, and returns their digest.
    pub(crate) fn upload(&mut self, bytes: &[u8]) -> Digest {
        let digest = Digest::of(bytes);
        let mut transaction = Transaction::new();
        transaction.change(Change::BlobChunk(Chunk {
            digest,
            total_bytes: bytes.len() as u64,
            offset: 0,
            bytes: BlobBytes::from(bytes.to_vec()),
        }));
        self.apply(transaction);
        digest
    }

    /// Plans and applies a deployment. Returns one line per object.
    pub(crate) fn deploy(&mut self, spec: &StackSpec, prune: Prune) -> Result<Vec<String>, PlanError> {
        let planned = self.plan_deploy(spec, prune, RequestMode::Apply)?;
        Ok(self.commit(planned))
    }

    pub(crate) fn plan_deploy(
        &mut self,
        spec: &StackSpec,
        prune: Prune,
        mode: RequestMode,
    ) -> Result<StackPlan, PlanError> {
        self.planned(mode, |plan, caller| {
            deploy(
                plan,
                &DeployRequest {
                    spec,
                    prune,
                    caller,
                    commit: None,
                },
            )
        })
    }

    /// Runs `make` against the current state, without applying the resulting plan.
    pub(crate) fn planned(
        &mut self,
        mode: RequestMode,
        make: impl FnOnce(&mut PlanContext<'_>, StackCaller<'_>) -> Result<StackPlan, PlanError>,
    ) -> Result<StackPlan, PlanError> {
        let state = self.state.clone();
        let mut plan = PlanContext {
            state: &state,
            ids: &mut self.ids,
            now: Timestamp::from_ms(1_000),
        };
        let cause = Cause::default();
        let caller = StackCaller {
            writer: "me",
            cause: &cause,
            mode,
        };
        make(&mut plan, caller)
    }

    /// Applies a plan. Returns one line per object.
    pub(crate) fn commit(&mut self, planned: StackPlan) -> Vec<String> {
        if !planned.transaction.is_empty() {
            self.apply(planned.transaction);
        }
        planned.response.changes.iter().map(describe_change).collect()
    }
}

/// Formats a change, such as `updated service shop_web`.
pub(crate) fn describe_change(change: &StackChange) -> String {
    format!("{} {} {}", change.kind, change.key.kind(), change.name)
}

pub(crate) fn service(name: &str, image: &str) -> ServiceSpec {
    let mut template = TaskTemplate::default();
    template.container.image = image.to_owned();
    ServiceSpec {
        name: name.to_owned(),
        settings: ServiceSettings::default(),
        template,
    }
}

fn file(path: &str) -> FileTarget {
    FileTarget {
        path: path.to_owned(),
        uid: String::new(),
        gid: String::new(),
        mode: 0o444,
    }
}

/// Returns a stack of two services, `shop_web` and then `shop_api`, that share a network, a secret and a
/// config. Each service has an automatically assigned port.
pub(crate) fn shop(secret: Digest, config: Digest) -> StackSpec {
    let mut web = service("shop_web", "nginx:1");
    let content = |name: &str, digest| ContentSpec {
        name: name.to_owned(),
        labels: Default::default(),
        digest,
        form: ContentForm::Plain,
    };
    let port = IngressPort::tcp(0, 80);
    web.settings.ingress_ports = vec![port.clone()];
    let network = NetworkTarget::Named("shop_net".to_owned());
    web.template.networks = vec![TaskNetwork {
        network,
        aliases: vec!["web".to_owned()],
        driver_options: Default::default(),
    }];
    let secret_use = |name: &str| SecretUse {
        name: name.to_owned(),
        secret: None,
        version: None,
        file: file("x"),
        variable: None,
    };
    web.template.container.secrets = vec![secret_use("shop_key")];
    let config_use = ConfigUse {
        name: "shop_conf".to_owned(),
        config: None,
        version: None,
        file: file("/y"),
    };
    web.template.container.configs = vec![config_use];
    let mut api = web.clone();
    api.name = "shop_api".to_owned();
    StackSpec {
        name: "shop".to_owned(),
        services: vec![web, api],
        networks: vec![NetworkSpec {
            name: "shop_net".to_owned(),
            ..NetworkSpec::default()
        }],
        secrets: vec![content("shop_key", secret)],
        configs: vec![content("shop_conf", config)],
        on_failure: None,
    }
}

/// Returns a fixture in which `shop` is deployed as revision 1, and its spec.
pub(crate) fn fixture_with_shop() -> (StackFixture, StackSpec) {
    let mut fixture = StackFixture::new();
    let (secret, config) = (fixture.upload(b"secret"), fixture.upload(b"config"));
    let spec = shop(secret, config);
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    (fixture, spec)
}

pub(crate) fn replicas(fixture: &StackFixture, name: &str) -> SchedulingMode {
    fixture.state.service_named(name).unwrap().settings.mode.clone()
}

pub(crate) fn image(fixture: &StackFixture, name: &str) -> String {
    let service = fixture.state.service_named(name).unwrap();
    let revision = fixture.state.revision(service.revision).unwrap();
    revision.template.container.image.clone()
}

impl StackFixture {
    pub(crate) fn stack(&self) -> &Stack {
        self.state.stack_named("shop").unwrap()
    }

    /// Sets the outcome of a stack revision.
    pub(crate) fn set_outcome(&mut self, number: u64, state: DeployState) {
        let mut stack = self.stack().clone();
        let mut revisions = stack.revisions.iter_mut();
        let revision = revisions.find(|revision| revision.number == number).unwrap();
        revision.outcome.as_mut().unwrap().state = state;
        let mut transaction = Transaction::new();
        transaction.put(stack);
        self.apply(transaction);
    }

    /// Updates a service outside the stack, as the operator `ann`.
    pub(crate) fn edit(&mut self, name: &str, edit: impl FnOnce(&mut ServiceSpec)) {
        let service = self.state.service_named(name).unwrap();
        let id = service.id;
        let mut spec = self.state.spec_of(service).unwrap();
        edit(&mut spec);
        let state = self.state.clone();
        let mut request = revise::ReviseRequest {
            state: &state,
            ids: &mut self.ids,
            now: Timestamp::from_ms(1_000),
            writer: "ann",
        };
        let planned = revise::update(&mut request, id, spec).unwrap();
        self.apply(planned.transaction);
    }

    pub(crate) fn scale(&mut self, name: &str, replicas: u64) {
        self.edit(name, |spec| {
            spec.settings.mode = SchedulingMode::Replicated { replicas }
        });
    }

    /// Runs a new leader until it proposes no more changes.
    pub(crate) fn settle(&mut self) {
        self.leaders += 1;
        let now = Timestamp::from_ms(1_000);
        let mut leader = Leader::new(IdSource::from_seed(self.leaders));
        let seen = Seen::new(now);
        for _ in 0..100 {
            let step = leader.step(&self.state, &seen, now);
            if step.transactions.is_empty() {
                return;
            }
            step.transactions
                .into_iter()
                .for_each(|transaction| self.apply(transaction));
        }
        panic!("the leader did not settle");
    }

    /// Plans a rollback of `shop` to stack revision `to`. Uses the dry-run mode, so the response includes the
    /// specs.
    pub(crate) fn plan_rollback(&mut self, to: u64, scope: RollbackScope) -> Result<StackPlan, PlanError> {
        self.planned(RequestMode::DryRun, |plan, caller| {
            let request = StackRollbackRequest {
                stack: plan.state.stack_named("shop").unwrap(),
                to,
                cause: RollbackCause::Requested(scope),
                caller,
            };
            rollback::rollback(plan, &request)
        })
    }

    /// Plans and applies a rollback. Returns one line per object.
    pub(crate) fn rollback(&mut self, to: u64, scope: RollbackScope) -> Result<Vec<String>, PlanError> {
        let planned = self.plan_rollback(to, scope)?;
        Ok(self.commit(planned))
    }

    /// Plans and applies a restart of these services of `shop`. Returns one line per object.
    pub(crate) fn restart(&mut self, services: &[&str]) -> Result<Vec<String>, PlanError> {
        let services: Vec<String> = services.iter().map(|name| (*name).to_owned()).collect();
        let planned = self.planned(RequestMode::Apply, |plan, caller| {
            rollback::restart(plan, (plan.state.stack_named("shop").unwrap(), &services), caller)
        })?;
        Ok(self.commit(planned))
    }

    pub(crate) fn plan_stop(
        &mut self,
        services: &[&str],
        run_state: RunState,
    ) -> Result<StackPlan, PlanError> {
        let services: Vec<String> = services.iter().map(|name| (*name).to_owned()).collect();
        self.planned(RequestMode::Apply, |plan, caller| {
            stop::set_run_state(
                plan,
                (plan.state.stack_named("shop").unwrap(), &services),
                run_state,
                caller,
            )
        })
    }

    /// Stops or starts these services of `shop`. Returns one line per object.
    pub(crate) fn stop(&mut self, services: &[&str], run_state: RunState) -> Result<Vec<String>, PlanError> {
        let planned = self.plan_stop(services, run_state)?;
        Ok(self.commit(planned))
    }
}
