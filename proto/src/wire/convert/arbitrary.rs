//! Seeded generators of arbitrary cluster objects, for the round-trip tests.

#[cfg(test)]
mod engine;
#[cfg(test)]
pub(super) mod spec;
#[cfg(test)]
pub(super) mod view;

use std::net::Ipv4Addr;
use std::str::FromStr;
use std::sync::Arc;

use self::spec::{
    Gen, dependency, generic_resources, network_spec, on_failure, resources, settings, template,
};
use crate::id::{InvalidId, NodeId};
use crate::net::overlay::OverlayNumber;
use crate::net::subnet::Subnet;
use crate::object::config::Config;
use crate::object::content::{ContentForm, ContentVersion};
use crate::object::job::{JobState, JobStatus};
use crate::object::network::{AddressBlock, Network, QuarantinedAddress};
use crate::object::node::{
    Availability, ManagerMembership, Node, NodeDescription, NodeKeys, NodePlan, NodeRole, NodeState,
    NodeStatus,
};
use crate::object::reason::{NetworkPart, Obstacle, Reason};
use crate::object::secret::Secret;
use crate::object::service::{Revision, Service, SlotKey};
use crate::object::stack::{DeployOutcome, DeployState, Stack, StackRevision};
use crate::object::task::{ConnectionDrain, DesiredState, Fault, Task, TaskPlan, TaskState, TaskStatus};
use crate::object::update::{Approval, Rollout, RolloutDirection, RolloutState};
use crate::object::volume::{Relocation, RelocationState, Volume};
use crate::object::{Actor, Cause, Meta};
use crate::spec::dependency::Condition;
use crate::time::Timestamp;

impl Gen {
    pub(super) fn id<T: FromStr<Err = InvalidId>>(&mut self) -> T {
        // An ID holds a narrower range of timestamps than other fields.
        let now = Timestamp::from_ms(self.below(1 << 45));
        let id = NodeId::new(now, u128::from(self.number()));
        id.text().parse().unwrap()
    }
}

pub(super) fn address(g: &mut Gen) -> Ipv4Addr {
    Ipv4Addr::from_bits(g.number() as u32)
}

pub(super) fn subnet(g: &mut Gen) -> Subnet {
    let prefix = g.below(33) as u8;
    Subnet::containing(address(g), prefix).unwrap()
}

fn meta(g: &mut Gen) -> Meta {
    let actor = match g.below(3) {
        0 => Actor::Leader,
        1 => Actor::Operator(g.word()),
        _ => Actor::Node(g.id()),
    };
    Meta {
        version: g.number(),
        changed_at: g.number(),
        created_at: g.time(),
        updated_at: g.time(),
        cause: Arc::new(Cause {
            actor,
            action: g.word(),
        }),
    }
}

pub(super) fn obstacles(g: &mut Gen) -> Vec<Obstacle> {
    vec![
        Obstacle::NotReady,
        Obstacle::Paused,
        Obstacle::Drained,
        Obstacle::Constraint(g.word()),
        Obstacle::Platform(g.word()),
        Obstacle::Cpu {
            missing_nano_cpus: g.number(),
        },
        Obstacle::Memory {
            missing_bytes: g.number(),
        },
        Obstacle::Pids { missing: g.number() },
        Obstacle::HostPort {
            port: g.port(),
            holder: g.maybe(Gen::id),
        },
        Obstacle::MaxReplicas { limit: g.number() },
        Obstacle::Skew {
            value: g.word(),
            skew: g.number(),
            limit: g.number(),
        },
        Obstacle::VolumeElsewhere {
            volume: g.word(),
            node: g.id(),
        },
        Obstacle::Plugin(g.word()),
        Obstacle::NoAgent,
        Obstacle::AgentTooOld { level: 2 },
        Obstacle::VolumeMoving(g.word()),
        Obstacle::GenericResources {
            kind: g.word(),
            missing: g.number(),
        },
        Obstacle::NamedResource {
            kind: g.word(),
            name: g.word(),
            holder: g.maybe(Gen::id),
        },
    ]
}

/// Returns one reason of each variant.
pub(super) fn reasons(g: &mut Gen) -> Vec<Reason> {
    vec![
        Reason::NoSuitableNode(
            obstacles(g)
                .into_iter()
                .map(|obstacle| (obstacle, g.below(9) as u32))
                .collect(),
        ),
        Reason::RestartDelay { delay_ms: g.number() },
        Reason::AttemptsExhausted {
            attempts: g.number(),
            max_attempts: g.number(),
        },
        Reason::RestartNotRequired,
        Reason::TaskEnded {
            exit_code: g.maybe(|g| g.number() as i64),
            message: g.word(),
        },
        Reason::NodeDown(g.id()),
        Reason::NodeRemoved(g.id()),
        Reason::NodeDrained(g.id()),
        Reason::Rebalanced(g.id()),
        Reason::NodeUnsuitable(g.id(), Box::new(Obstacle::Paused)),
        Reason::HostRebooted,
        Reason::EngineRestarted,
        Reason::ContainerGone,
        Reason::Updated,
        Reason::ScaledDown,
        Reason::VolumeMoving(g.word()),
        Reason::ServiceRemoved,
        Reason::Superseded(g.id()),
        Reason::TooManyFailures {
            failed: g.number(),
            total: g.number(),
            last: g.word(),
        },
        Reason::Operator(g.word()),
        Reason::Other(g.word()),
        Reason::NetworkFull {
            network: g.word(),
            part: g.choose(&[NetworkPart::Tasks, NetworkPart::Nodes]),
            used: g.number(),
            size: g.number(),
        },
        Reason::WaitsFor {
            service: g.word(),
            condition: condition(g),
            obstacle: g.maybe(|_| Box::new(Reason::ServiceRemoved)),
        },
        Reason::MinAvailable {
            running: g.number(),
            required: g.number(),
        },
    ]
}

pub(super) fn condition(g: &mut Gen) -> Condition {
    g.choose(&[Condition::Started, Condition::Healthy, Condition::Completed])
}

fn reason(g: &mut Gen) -> Reason {
    let mut variants = reasons(g);
    variants.swap_remove(g.below(variants.len() as u64) as usize)
}

pub(super) fn node(g: &mut Gen) -> Node {
    Node {
        id: g.id(),
        meta: meta(g),
        plan: NodePlan {
            desired_role: g.choose(&[NodeRole::Worker, NodeRole::Manager]),
            role: g.choose(&[NodeRole::Worker, NodeRole::Manager]),
            availability: g.choose(&[Availability::Active, Availability::Pause, Availability::Drain]),
            labels: g.map(),
            manager: g.maybe(|g| ManagerMembership {
                raft_id: g.number(),
                addr: g.word(),
            }),
            keys: NodeKeys {
                agent: g.maybe(Gen::digest),
                manager: g.maybe(Gen::digest),
                ..NodeKeys::default()
            },
            removing_since: g.maybe(Gen::time),
            overlay: g.maybe(|g| OverlayNumber::new(1 + g.below(0x7fff) as u16).unwrap()),
            reserved: resources(g),
        },
        status: NodeStatus {
            version: g.number(),
            state: g.choose(&[
                NodeState::Unknown,
                NodeState::Ready,
                NodeState::Down,
                NodeState::EngineDown,
            ]),
            since: g.time(),
            reason: g.maybe(reason),
            epoch: g.number(),
            boot_id: g.word(),
            addr: g.maybe(Gen::ip),
            description: g.maybe(description),
        },
    }
}

fn description(g: &mut Gen) -> NodeDescription {
    NodeDescription {
        hostname: g.name(),
        os: g.word(),
        arch: g.word(),
        machine: g.digest(),
        resources: resources(g),
        engine_version: g.word(),
        engine_labels: g.map(),
        plugins: g.list(Gen::word),
        agent_version: g.word(),
        live_restore: g.flag(),
        has_standby_manager: g.flag(),
        routes: g.list(subnet),
        wireguard_key: g.maybe(Gen::tunnel_key),
        ipv6: g.maybe(Gen::ipv6_addresses),
        generic: g.maybe(generic_resources),
        level: g.below(9) as u32,
        network_problems: g.list(Gen::word),
        full_disk: g.list(Gen::word).pop(),
    }
}

pub(super) fn service(g: &mut Gen) -> Service {
    Service {
        id: g.id(),
        meta: meta(g),
        name: g.name(),
        stack: g.maybe(Gen::id),
        settings: settings(g),
        setting_writers: g.map(),
        settings_changed_at: g.list(|g| (g.word(), g.time())).into_iter().collect(),
        revision: g.id(),
        previous_revision: g.maybe(Gen::id),
        good_revision: g.maybe(Gen::id),
        last_revision_number: g.number(),
        previous_settings: g.maybe(|g| Box::new(settings(g))),
        rollout: g.maybe(rollout),
        removed_at: g.maybe(Gen::time),
        addresses: g.list(|g| (g.id(), address(g))),
        job: g.maybe(job),
        stopped_replicas: g.maybe(Gen::number),
        waits_for: g.list(dependency),
    }
}

fn job(g: &mut Gen) -> JobStatus {
    JobStatus {
        iteration: g.id(),
        state: g.choose(&[JobState::Running, JobState::Complete, JobState::Failed]),
        since: g.time(),
        reason: g.maybe(reason),
    }
}

fn rollout(g: &mut Gen) -> Rollout {
    Rollout {
        direction: g.choose(&[RolloutDirection::Update, RolloutDirection::Rollback]),
        state: g.choose(&[
            RolloutState::Running,
            RolloutState::Paused,
            RolloutState::Completed,
        ]),
        from: g.id(),
        to: g.id(),
        started_at: g.time(),
        ended_at: g.maybe(Gen::time),
        batch_done_at: g.maybe(Gen::time),
        failed_slots: g.number(),
        reason: g.maybe(reason),
        reason_before_pause: g.maybe(reason),
        resumed_at: g.maybe(Gen::time),
        approval: g.maybe(Gen::time).map_or(
            g.choose(&[Approval::NotRequested, Approval::Pending]),
            Approval::Approved,
        ),
        stop_first: g.maybe(reason),
    }
}

pub(super) fn revision(g: &mut Gen) -> Revision {
    Revision {
        id: g.id(),
        meta: meta(g),
        service: g.id(),
        number: g.number(),
        digest: g.digest(),
        template: Arc::new(template(g)),
    }
}

pub(super) fn task(g: &mut Gen) -> Task {
    let slot = if g.flag() {
        SlotKey::Number(g.number())
    } else {
        SlotKey::Node(g.id())
    };
    Task {
        id: g.id(),
        meta: meta(g),
        plan: TaskPlan {
            service: g.id(),
            slot,
            revision: g.id(),
            node: g.maybe(Gen::id),
            desired: g.choose(&[
                DesiredState::Ready,
                DesiredState::Running,
                DesiredState::Complete,
                DesiredState::Shutdown,
                DesiredState::Remove,
            ]),
            inherits_from: g.maybe(Gen::id),
            replaces: g.maybe(|g| Box::new((g.id(), reason(g)))),
            start_after: g.maybe(|g| Box::new((g.time(), g.number()))),
            pending: g.maybe(reason).map(Box::new),
            stop_reason: g.maybe(reason).map(Box::new),
            stop_since: g.maybe(Gen::time),
            addresses: g.list(|g| (g.id(), address(g))),
            connection_drain: g.maybe(|g| {
                Box::new(ConnectionDrain {
                    since: g.time(),
                    acked_at: g.maybe(Gen::time),
                    unacked: g.list(Gen::id),
                })
            }),
            generic_resources: generic_resources(g),
            moves_to: g.maybe(Gen::id),
        },
        status: status(g),
    }
}

const STATES: [TaskState; 13] = [
    TaskState::New,
    TaskState::Pending,
    TaskState::Assigned,
    TaskState::Accepted,
    TaskState::Preparing,
    TaskState::Ready,
    TaskState::Starting,
    TaskState::Running,
    TaskState::Complete,
    TaskState::Shutdown,
    TaskState::Failed,
    TaskState::Rejected,
    TaskState::Orphaned,
];

fn status(g: &mut Gen) -> TaskStatus {
    TaskStatus {
        version: g.number(),
        state: g.choose(&STATES),
        since: g.time(),
        running_since: g.maybe(Gen::time),
        epoch: g.number(),
        message: g.word(),
        reason: g.maybe(reason).map(Box::new),
        fault: g.choose(&[Fault::Own, Fault::None]),
        exit_code: g.maybe(|g| g.number() as i64),
        container: g.maybe(|g| g.word().as_str().into()),
        healthy: g.maybe(Gen::flag),
        host_ports: g.list(|g| (g.port(), g.port())),
    }
}

fn versions(g: &mut Gen) -> Vec<ContentVersion> {
    g.list(|g| ContentVersion {
        id: g.id(),
        number: g.number(),
        digest: g.digest(),
        size_bytes: g.number(),
        created_at: g.time(),
        form: g.choose(&[ContentForm::Plain, ContentForm::Template]),
    })
}

pub(super) fn secret(g: &mut Gen) -> Secret {
    Secret {
        id: g.id(),
        meta: meta(g),
        stack: g.maybe(Gen::id),
        name: g.name(),
        labels: g.map(),
        versions: versions(g),
    }
}

pub(super) fn config(g: &mut Gen) -> Config {
    Config {
        id: g.id(),
        meta: meta(g),
        stack: g.maybe(Gen::id),
        name: g.name(),
        labels: g.map(),
        versions: versions(g),
    }
}

pub(super) fn network(g: &mut Gen) -> Network {
    Network {
        id: g.id(),
        meta: meta(g),
        stack: g.maybe(Gen::id),
        spec: network_spec(g),
        subnet: g.maybe(subnet),
        blocks: g
            .list(|g| {
                let subnet = subnet(g);
                let idle_since = g.maybe(Gen::time);
                (g.id(), AddressBlock { subnet, idle_since })
            })
            .into_iter()
            .collect(),
        quarantined: g.list(|g| QuarantinedAddress {
            address: address(g),
            until: g.time(),
        }),
    }
}

pub(super) fn volume(g: &mut Gen) -> Volume {
    Volume {
        id: g.id(),
        meta: meta(g),
        name: g.name(),
        node: g.id(),
        service: g.id(),
        restored_at: g.maybe(Gen::time),
        relocation: g.maybe(|g| Relocation {
            from: g.id(),
            to: g.id(),
            remove_source: g.flag(),
            state: match g.below(3) {
                0 => RelocationState::Copying,
                1 => RelocationState::RemovingSource,
                _ => RelocationState::Failed(g.word()),
            },
        }),
    }
}

pub(super) fn stack(g: &mut Gen) -> Stack {
    Stack {
        id: g.id(),
        meta: meta(g),
        name: g.name(),
        revisions: g.list(|g| StackRevision {
            number: g.number(),
            created_at: g.time(),
            deployed_by: g.word(),
            services: g.list(|g| (g.id(), g.id())).into_iter().collect(),
            settings: g.list(|g| (g.id(), settings(g))).into_iter().collect(),
            names: g.list(|g| (g.id(), g.name())).into_iter().collect(),
            restores: g.maybe(Gen::number),
            on_failure: on_failure(g),
            outcome: g.maybe(|g| DeployOutcome {
                state: g.choose(&[
                    DeployState::InProgress,
                    DeployState::Converged,
                    DeployState::Failed,
                    DeployState::RollingBack,
                    DeployState::RolledBack,
                ]),
                since: g.time(),
                failure: g.maybe(|g| (g.word(), reason(g))),
            }),
        }),
        removed_at: g.maybe(Gen::time),
    }
}
