//! A seeded property test: no sequence of a deployer's calls gives it a service that it could not create directly.
//!
//! An admin and the deployer change the stack `shop` at random, the admin gives and withdraws grants, and deploys
//! converge or fail. After each of the deployer's calls, and after each rollback that one of them causes, a changed
//! service may have only the restricted features for which the deployer holds the grant. The test recognizes those
//! features by itself, without the code under test.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use shoal_proto::id::ServiceId;
use shoal_proto::object::Cause;
use shoal_proto::object::grant::Grant;
use shoal_proto::object::operator::Operator;
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::object::stack::{DeployState, StackFailureAction};
use shoal_proto::object::update::RolloutAction;
use shoal_proto::time::Timestamp;

use super::{TwoStacks, stack_label};
use crate::controllers::stack_outcome::reconcile_stack;
use crate::fixture::volume_mount;
use crate::ops::PlanContext;
use crate::ops::service::revise::{self, RollbackScope};
use crate::ops::service::rollout_action::apply_rollout_action;
use crate::ops::stack::deploy::{DeployRequest, Prune, deploy};
use crate::ops::stack::rollback::{RollbackCause, StackRollbackRequest, restart, rollback};
use crate::ops::stack::{RequestMode, StackCaller};
use crate::state::Transaction;

const SEEDS: u64 = 60;
const STEPS: usize = 60;
const NOW: Timestamp = Timestamp::from_ms(1_000);
const DEPLOYER: &str = "ann";

/// Something that a spec may have only with a grant.
struct RestrictedFeature {
    grant: &'static str,
    add: fn(&mut ServiceSpec),
    is_in: fn(&ServiceSpec) -> bool,
}

/// The leader does not query the nodes before a rollback, so it cannot see that a volume binds a directory.
const KNOWN_TO_NODES_ONLY: &str = "path:/srv";

const FEATURES: [RestrictedFeature; 5] = [
    RestrictedFeature {
        grant: "option:privileged",
        add: |spec| spec.template.container.privileged = true,
        is_in: |spec| spec.template.container.privileged,
    },
    RestrictedFeature {
        grant: "secret:billing_key",
        add: |spec| spec.template.container.secrets[0].name = "billing_key".to_owned(),
        is_in: |spec| spec.template.container.secrets[0].name == "billing_key",
    },
    RestrictedFeature {
        grant: "port:22",
        add: |spec| spec.settings.ingress_ports[0].published_port = 22,
        is_in: |spec| spec.settings.ingress_ports[0].published_port == 22,
    },
    RestrictedFeature {
        grant: "name:billing",
        add: |spec| spec.settings.labels = stack_label("billing"),
        is_in: |spec| !spec.settings.labels.is_empty(),
    },
    RestrictedFeature {
        grant: KNOWN_TO_NODES_ONLY,
        add: |spec| spec.template.container.mounts = vec![volume_mount("shop_host")],
        is_in: |spec| !spec.template.container.mounts.is_empty(),
    },
];

struct CallSequence {
    stacks: TwoStacks,
    random: StdRng,
    /// The steps so far, for the failure message.
    trace: Vec<String>,
    /// How often each outcome occurred.
    counts: BTreeMap<&'static str, usize>,
}

impl CallSequence {
    fn step(&mut self) {
        match self.random.random_range(0..12) {
            0..=2 => self.call("admin"),
            3..=7 => self.call(DEPLOYER),
            8 => self.toggle_grant(),
            9 => self.fail_deploy(),
            _ => self.converge(),
        }
    }

    /// Returns one of the shop's services with a random image, and sometimes with a restricted feature.
    fn random_spec(&mut self, index: usize) -> ServiceSpec {
        let mut spec = self.stacks.shop.services[index].clone();
        spec.template.container.image = format!("nginx:{}", self.random.random_range(0..3));
        if let Some(feature) = FEATURES.get(self.random.random_range(0..3 * FEATURES.len())) {
            (feature.add)(&mut spec);
        }
        spec
    }

    /// Plans a random call. Returns `None` if the state does not allow it.
    fn plan_call(&mut self, writer: &str) -> Option<Transaction> {
        let mut file = self.stacks.shop.clone();
        file.services = vec![self.random_spec(0), self.random_spec(1)];
        let spec = file.services[self.random.random_range(0..2_usize)].clone();
        file.services.truncate(self.random.random_range(1..4));
        file.on_failure = self
            .random
            .random_bool(0.7)
            .then_some(StackFailureAction::Rollback);
        let scope = [RollbackScope::Template, RollbackScope::TemplateAndSettings]
            [self.random.random_range(0..2_usize)];
        let (kind, to) = (self.random.random_range(0..12), self.random.random_range(0..6));
        self.trace
            .push(format!("{writer}: call {kind} for {}", spec.name));

        let (state, cause) = (&self.stacks.fixture.state, Cause::default());
        let mut plan = PlanContext {
            state,
            ids: &mut self.stacks.fixture.ids,
            now: NOW,
        };
        let caller = StackCaller {
            writer,
            cause: &cause,
            mode: RequestMode::Apply,
        };
        let stack = state.stack_named("shop")?;
        if kind < 6 {
            let prune = Prune::Services;
            let cause = RollbackCause::Requested(scope);
            let planned = match kind {
                0 => rollback(
                    &mut plan,
                    &StackRollbackRequest {
                        stack,
                        to,
                        cause,
                        caller,
                    },
                ),
                1 => restart(&mut plan, (stack, &[]), caller),
                _ => deploy(
                    &mut plan,
                    &DeployRequest {
                        spec: &file,
                        prune,
                        caller,
                        commit: None,
                    },
                ),
            };
            return Some(planned.ok()?.transaction);
        }
        let (id, mut request) = (state.service_named(&spec.name)?.id, plan.revise_as(writer));
        let planned = match kind {
            6 => revise::rollback(&mut request, id, Some(to).filter(|to| *to > 0), scope),
            7 => revise::scale(&mut request, id, to),
            8 => apply_rollout_action(&mut request, id, RolloutAction::Abort),
            _ => revise::update(&mut request, id, spec),
        };
        Some(planned.ok()?.transaction)
    }

    fn call(&mut self, writer: &str) {
        let Some(transaction) = self.plan_call(writer).filter(|planned| !planned.is_empty()) else {
            return;
        };
        if writer != DEPLOYER {
            return self.stacks.fixture.apply(transaction);
        }
        if self.stacks.permissions().check_transaction(&transaction).is_err() {
            return self.count("denied");
        }
        self.count("allowed");
        let changed: Vec<ServiceId> = transaction.services().map(|service| service.id).collect();
        self.stacks.fixture.apply(transaction);
        self.assert_granted(&changed, None);
        // A failed update would return to these revisions.
        for service in changed
            .iter()
            .filter_map(|id| self.stacks.fixture.state.service(*id))
        {
            let from = service.rollout.as_ref().map(|rollout| rollout.from);
            for revision in [service.good_revision, from].into_iter().flatten() {
                let state = &self.stacks.fixture.state;
                let mut spec = state.spec_of(service).unwrap();
                spec.template = state.revision(revision).unwrap().template.as_ref().clone();
                self.assert_spec_granted(&spec, None);
            }
        }
    }

    /// Fails the newest deploy, and runs its automatic rollback.
    fn fail_deploy(&mut self) {
        let fixture = &mut self.stacks.fixture;
        let newest = fixture.stack().revisions.last().unwrap().clone();
        if newest.on_failure != StackFailureAction::Rollback
            || newest.outcome.unwrap().state != DeployState::InProgress
        {
            return;
        }
        fixture.set_outcome(newest.number, DeployState::RollingBack);
        let stack = fixture.stack().clone();
        let (transaction, action) = reconcile_stack(&fixture.state, &mut fixture.ids, NOW, &stack).unwrap();
        let changed: Vec<ServiceId> = transaction.services().map(|service| service.id).collect();
        fixture.apply(transaction);
        self.trace.push(action);
        if newest.deployed_by == DEPLOYER && !changed.is_empty() {
            self.count("rolled back");
            self.assert_granted(&changed, Some(KNOWN_TO_NODES_ONLY));
        }
    }

    fn converge(&mut self) {
        self.stacks.finish_rollouts();
        self.trace.push("the updates complete".to_owned());
        if self.random.random_bool(0.6) {
            let newest = self.stacks.fixture.stack().revisions.last().unwrap().number;
            self.stacks.fixture.set_outcome(newest, DeployState::Converged);
        }
    }

    fn toggle_grant(&mut self) {
        let grant: Grant = FEATURES[self.random.random_range(0..FEATURES.len())]
            .grant
            .parse()
            .unwrap();
        self.trace.push(format!("toggle {grant}"));
        let grants = &mut self.stacks.deployer.rights.grants;
        if !grants.remove(&grant) {
            grants.insert(grant);
        }
        self.store_deployer();
    }

    fn store_deployer(&mut self) {
        let stored = self.stacks.fixture.state.operator(self.stacks.deployer.id);
        let mut transaction = Transaction::new();
        transaction.put(Operator {
            meta: stored.map(|stored| stored.meta.clone()).unwrap_or_default(),
            ..self.stacks.deployer.clone()
        });
        self.stacks.fixture.apply(transaction);
    }

    fn assert_granted(&self, services: &[ServiceId], exempt: Option<&str>) {
        let state = &self.stacks.fixture.state;
        for service in services.iter().filter_map(|id| state.service(*id)) {
            self.assert_spec_granted(&state.spec_of(service).unwrap(), exempt);
        }
    }

    fn assert_spec_granted(&self, spec: &ServiceSpec, exempt: Option<&str>) {
        for feature in FEATURES
            .iter()
            .filter(|feature| (feature.is_in)(spec) && Some(feature.grant) != exempt)
        {
            let is_granted = self
                .stacks
                .deployer
                .rights
                .is_granted(&feature.grant.parse().unwrap());
            assert!(
                is_granted,
                "{} has {} after {:#?}",
                spec.name, feature.grant, self.trace
            );
        }
    }

    fn count(&mut self, outcome: &'static str) {
        *self.counts.entry(outcome).or_default() += 1;
    }
}

#[test]
fn no_sequence_of_calls_exceeds_the_deployers_grants() {
    let mut counts = BTreeMap::new();
    for seed in 0..SEEDS {
        let mut sequence = CallSequence {
            stacks: TwoStacks::new(),
            random: StdRng::seed_from_u64(seed),
            trace: vec![format!("seed {seed}")],
            counts,
        };
        sequence.store_deployer();
        (0..STEPS).for_each(|_| sequence.step());
        counts = sequence.counts;
    }
    for outcome in ["allowed", "denied", "rolled back"] {
        assert!(
            counts.get(outcome).is_some_and(|count| *count >= 10),
            "{counts:?}"
        );
    }
}
