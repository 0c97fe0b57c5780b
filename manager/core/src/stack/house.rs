//! Test fixture for stack operations, with an example stack named `shop`.

use shoal_proto::container::{ConfigUse, FileTarget, SecretUse};
use shoal_proto::content::ContentForm;
use shoal_proto::digest::Digest;
use shoal_proto::network::NetworkSpec;
use shoal_proto::object::Cause;
use shoal_proto::service::{
    IngressPort, Mode, NetworkTarget, NetworkUse, Protocol, ServiceSettings, ServiceSpec, TaskTemplate,
};
use shoal_proto::stack::{ContentSpec, OutcomeState, Stack, StackSpec};
use shoal_proto::time::Timestamp;

use super::answer::StackChange;
use super::deploy::{Prune, StackOrder, deploy};
use super::draft::{Asker, StackPlan, Telling};
use super::rollback::{self, Motive, RollbackOrder};
use super::stop;
use crate::dispatcher::seen::Seen;
use crate::ids::IdSource;
use crate::leader::Leader;
use crate::plan::{Plan, Refused};
use crate::service::revise::{self, RollbackScope};
use crate::service::stop::Presence;
use crate::state::blob::{Bytes, Chunk};
use crate::state::{Change, Group, Proposal, State};

/// A state to which tests apply stack operations.
pub(super) struct House {
    pub(super) state: State,
    pub(super) ids: IdSource,
    /// Number of leaders so far. Gives each leader its own id seed.
    leaders: u64,
}

impl House {
    pub(super) fn new() -> Self {
        Self {
            state: State::default(),
            ids: IdSource::from_seed(1),
            leaders: 1,
        }
    }

    pub(super) fn apply(&mut self, group: Group) {
        let proposal = Proposal::new(Timestamp::from_ms(1_000), Cause::default(), vec![group]);
        for result in self.state.apply(self.state.index() + 1, &proposal).results {
            result.unwrap();
        }
    }

    pub(super) fn upload(&mut self, bytes: &[u8]) -> Digest {
        let digest = Digest::of(bytes);
        let mut group = Group::new();
        group.change(Change::BlobChunk(Chunk {
            digest,
            total_bytes: bytes.len() as u64,
            offset: 0,
            bytes: Bytes::from(bytes.to_vec()),
        }));
        self.apply(group);
        digest
    }

    /// Plans and applies a deployment. Returns one line per object.
    pub(super) fn deploy(&mut self, spec: &StackSpec, prune: Prune) -> Result<Vec<String>, Refused> {
        let planned = self.order(spec, prune, Telling::Outcome)?;
        Ok(self.carry_out(planned))
    }

    pub(super) fn order(
        &mut self,
        spec: &StackSpec,
        prune: Prune,
        telling: Telling,
    ) -> Result<StackPlan, Refused> {
        self.planned(telling, |plan, asker| {
            deploy(plan, &StackOrder { spec, prune, asker })
        })
    }

    /// Runs `make` against the current state, without applying the resulting plan.
    pub(super) fn planned(
        &mut self,
        telling: Telling,
        make: impl FnOnce(&mut Plan<'_>, Asker<'_>) -> Result<StackPlan, Refused>,
    ) -> Result<StackPlan, Refused> {
        let state = self.state.clone();
        let mut plan = Plan {
            state: &state,
            ids: &mut self.ids,
            now: Timestamp::from_ms(1_000),
        };
        let cause = Cause::default();
        let asker = Asker {
            writer: "me",
            cause: &cause,
            telling,
        };
        make(&mut plan, asker)
    }

    pub(super) fn carry_out(&mut self, planned: StackPlan) -> Vec<String> {
        if !planned.group.is_empty() {
            self.apply(planned.group);
        }
        planned.answer.changes.iter().map(told).collect()
    }
}

pub(super) fn told(change: &StackChange) -> String {
    format!("{} {} {}", change.what, change.key.kind(), change.name)
}

pub(super) fn service(name: &str, image: &str) -> ServiceSpec {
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

/// Returns a stack of two services that share a network, a secret and a config. Each service has an
/// automatically assigned port.
pub(super) fn shop(secret: Digest, config: Digest) -> StackSpec {
    let mut web = service("shop_web", "nginx:1");
    let content = |name: &str, digest| ContentSpec {
        name: name.to_owned(),
        labels: Default::default(),
        digest,
        form: ContentForm::Plain,
    };
    let port = IngressPort {
        name: String::new(),
        protocol: Protocol::Tcp,
        container_port: 80,
        published_port: 0,
        host_ip: None,
        prefer: None,
    };
    web.settings.ingress_ports = vec![port.clone()];
    let network = NetworkTarget::Named("shop_net".to_owned());
    web.template.networks = vec![NetworkUse {
        network,
        aliases: vec!["web".to_owned()],
        driver_options: Default::default(),
    }];
    let used = |name: &str| SecretUse {
        name: name.to_owned(),
        secret: None,
        version: None,
        file: file("x"),
    };
    web.template.container.secrets = vec![used("shop_key")];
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

pub(super) fn house_with_shop() -> (House, StackSpec) {
    let mut house = House::new();
    let (secret, config) = (house.upload(b"secret"), house.upload(b"config"));
    let spec = shop(secret, config);
    house.deploy(&spec, Prune::Nothing).unwrap();
    (house, spec)
}

pub(super) fn replicas(house: &House, name: &str) -> Mode {
    house.state.service_named(name).unwrap().settings.mode.clone()
}

pub(super) fn image(house: &House, name: &str) -> String {
    let service = house.state.service_named(name).unwrap();
    let revision = house.state.revision(service.revision).unwrap();
    revision.template.container.image.clone()
}

impl House {
    pub(super) fn stack(&self) -> &Stack {
        self.state.stack_named("shop").unwrap()
    }

    /// Sets the outcome of a stack revision.
    pub(super) fn end(&mut self, number: u64, state: OutcomeState) {
        let mut stack = self.stack().clone();
        let mut revisions = stack.revisions.iter_mut();
        let revision = revisions.find(|revision| revision.number == number).unwrap();
        revision.outcome.as_mut().unwrap().state = state;
        let mut group = Group::new();
        group.put(stack);
        self.apply(group);
    }

    /// Updates a service outside the stack, as another operator.
    pub(super) fn edit(&mut self, name: &str, edit: impl FnOnce(&mut ServiceSpec)) {
        let service = self.state.service_named(name).unwrap();
        let (id, mut spec) = (service.id, self.state.spec_of(service).unwrap());
        edit(&mut spec);
        let state = self.state.clone();
        let mut request = revise::Request {
            state: &state,
            ids: &mut self.ids,
            now: Timestamp::from_ms(1_000),
            writer: "ann",
        };
        let planned = revise::update(&mut request, id, spec).unwrap();
        self.apply(planned.group);
    }

    pub(super) fn scale(&mut self, name: &str, replicas: u64) {
        self.edit(name, |spec| spec.settings.mode = Mode::Replicated { replicas });
    }

    /// Runs a new leader until it proposes no more changes.
    pub(super) fn settle(&mut self) {
        self.leaders += 1;
        let now = Timestamp::from_ms(1_000);
        let (mut leader, seen) = (Leader::new(IdSource::from_seed(self.leaders)), Seen::new(now));
        for _ in 0..100 {
            let step = leader.step(&self.state, &seen, now);
            if step.groups.is_empty() {
                return;
            }
            step.groups.into_iter().for_each(|group| self.apply(group));
        }
        panic!("the leader finds no end");
    }

    pub(super) fn plan_rollback(&mut self, to: u64, scope: RollbackScope) -> Result<StackPlan, Refused> {
        self.planned(Telling::Plan, |plan, asker| {
            let order = RollbackOrder {
                stack: plan.state.stack_named("shop").unwrap(),
                to,
                motive: Motive::Asked(scope),
                asker,
            };
            rollback::rollback(plan, &order)
        })
    }

    /// Plans and applies a rollback. Returns one line per object.
    pub(super) fn rollback(&mut self, to: u64, scope: RollbackScope) -> Result<Vec<String>, Refused> {
        let planned = self.plan_rollback(to, scope)?;
        Ok(self.carry_out(planned))
    }

    pub(super) fn restart(&mut self, services: &[&str]) -> Result<Vec<String>, Refused> {
        let services: Vec<String> = services.iter().map(|one| (*one).to_owned()).collect();
        let planned = self.planned(Telling::Outcome, |plan, asker| {
            rollback::restart(plan, (plan.state.stack_named("shop").unwrap(), &services), asker)
        })?;
        Ok(self.carry_out(planned))
    }

    pub(super) fn plan_stop(&mut self, services: &[&str], presence: Presence) -> Result<StackPlan, Refused> {
        let services: Vec<String> = services.iter().map(|one| (*one).to_owned()).collect();
        self.planned(Telling::Outcome, |plan, asker| {
            stop::stop(
                plan,
                (plan.state.stack_named("shop").unwrap(), &services),
                presence,
                asker,
            )
        })
    }

    pub(super) fn stop(&mut self, services: &[&str], presence: Presence) -> Result<Vec<String>, Refused> {
        let planned = self.plan_stop(services, presence)?;
        Ok(self.carry_out(planned))
    }
}
