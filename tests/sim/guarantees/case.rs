//! The language of cases. Each word is a setting or a step, and every setting has a default, so a case without one
//! of its words is a simpler case.

use std::fmt;

use clap::ValueEnum as _;
use shoal_proto::object::release::Strategy;
use shoal_proto::object::update::{FailureAction, UpdateOrder, UpdatePolicy};

use super::application::Application;

#[derive(Debug, Clone, Default)]
pub(super) struct Case {
    pub(super) words: Vec<String>,
    pub(super) nodes: usize,
    pub(super) replicas: usize,
    pub(super) is_global: bool,
    pub(super) update: UpdatePolicy,
    pub(super) release: Option<Strategy>,
    pub(super) storage: Option<Storage>,
    pub(super) room: Room,
    pub(super) max_attempts: usize,
    pub(super) min_available: usize,
    /// The service's priority, compared with the rival's.
    pub(super) priority: i64,
    /// The service stays apart from a rival with one replica.
    pub(super) is_apart: bool,
    /// Crowded replicas spread by themselves.
    pub(super) respreads: bool,
    /// All replicas start on one host.
    pub(super) is_packed: bool,
    /// The service has neither a route nor a published port.
    pub(super) is_unexposed: bool,
    /// The service has no health check.
    pub(super) is_unchecked: bool,
    /// The service depends on a job, which migrates to each version.
    pub(super) has_migration: bool,
    /// The operator uses `shoal service` instead of `shoal stack`.
    pub(super) is_stackless: bool,
    /// Selects the ids and the latencies.
    pub(super) seed: u64,
    pub(super) steps: Vec<Step>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Storage {
    Volume,
    Bind,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Room {
    #[default]
    Spare,
    /// A rival service reserves all other memory, and has a pending task unless its priority is higher.
    Full,
    OnePerNode,
}

/// An event or a pause. Hosts are numbered from 1, in the order of the replicas that they first run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Wait(u64),
    Deploy(Application),
    /// Repeats the last deploy.
    Retry,
    /// Deploys the same version, with traffic to its other port.
    Reroute,
    Rollback,
    Abort,
    Continue,
    Scale(isize),
    Rebalance,
    Drain(usize),
    /// The running container at this position exits, counted in the order of slots.
    Crash(usize),
    /// A host loses power, without closing its connections.
    Lose(usize),
    /// A host is cut off from the network, and its containers keep running.
    Cut(usize),
    /// The source of the bind mount vanishes from a host.
    Unmount(usize),
    RegistryDown,
    Election,
    /// The managers lose their quorum for 40 s. A command waits for its return.
    NoQuorum,
    /// Ends all faults and drains.
    Heal,
}

impl Case {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut case = Self {
            nodes: 2,
            replicas: 2,
            update: UpdatePolicy::default().at_fourth_level(),
            ..Self::default()
        };
        for word in text.split_whitespace() {
            match parse_step(word) {
                Some(step) => case.steps.push(step),
                None => case
                    .set(word)
                    .ok_or_else(|| format!("unknown word {word}: see {}", file!()))?,
            }
            case.words.push(word.to_owned());
        }
        case.contradiction()
            .map_or(Ok(case), |problem| Err(problem.to_owned()))
    }

    fn set(&mut self, word: &str) -> Option<()> {
        match word.split_once('=').unwrap_or((word, "")) {
            ("nodes", count) => self.nodes = count.parse().ok()?,
            ("replicas", count) => self.replicas = count.parse().ok()?,
            ("global", "") => self.is_global = true,
            ("plain", "") => self.update = UpdatePolicy::default(),
            ("start-first", "") => self.update.order = UpdateOrder::StartFirst,
            ("canary", "") => self.release = Some(Strategy::Canary),
            ("blue-green", "") => self.release = Some(Strategy::BlueGreen),
            ("volume", "") => self.storage = Some(Storage::Volume),
            ("bind", "") => self.storage = Some(Storage::Bind),
            ("full", "") => self.room = Room::Full,
            ("one-per-node", "") => self.room = Room::OnePerNode,
            ("on-failure", "rollback") => self.update.failure_action = FailureAction::Rollback,
            ("on-failure", "continue") => self.update.failure_action = FailureAction::Continue,
            ("parallelism", count) => {
                self.update.parallelism = count.parse().ok().filter(|count| *count > 0)?
            }
            ("delay", seconds) => self.update.set_delay(seconds.parse::<u64>().ok()? * 1_000),
            ("tolerate", percent) => {
                self.update.max_failure_ratio_ppm = percent.parse::<u32>().ok()? * 10_000
            }
            ("attempts", count) => self.max_attempts = count.parse().ok()?,
            ("min-available", count) => self.min_available = count.parse().ok()?,
            ("outranks", "") => self.priority = 1,
            ("outranked", "") => self.priority = -1,
            ("apart", "") => self.is_apart = true,
            ("respread", "") => self.respreads = true,
            ("packed", "") => self.is_packed = true,
            ("unexposed", "") => self.is_unexposed = true,
            ("unchecked", "") => self.is_unchecked = true,
            ("migration", "") => self.has_migration = true,
            ("stackless", "") => self.is_stackless = true,
            ("seed", seed) => self.seed = seed.parse().ok()?,
            _ => return None,
        }
        Some(())
    }

    fn contradiction(&self) -> Option<&'static str> {
        let is_free = !self.is_global && self.room == Room::Spare;
        if self.nodes == 0 || self.replicas == 0 {
            Some("a case needs a node and a replica")
        } else if self.release.is_some()
            && (!is_free || self.is_unexposed || self.storage == Some(Storage::Volume))
        {
            Some("a release needs an exposed, replicated service with spare room and no volume")
        } else if self.room == Room::OnePerNode && (self.is_global || self.replicas > self.nodes) {
            Some("one-per-node needs a replicated service, and a node for each replica")
        } else if self.is_packed && !is_free {
            Some("packed needs a replicated service with spare room")
        } else if self.priority != 0 && self.room != Room::Full {
            Some("a priority needs full nodes")
        } else if self.is_apart && (!is_free || !self.is_stackless || self.is_packed || self.nodes == 1) {
            Some("apart needs a stackless, replicated service with spare room, and two nodes that are in use")
        } else if self.has_migration && self.is_stackless {
            Some("a migration needs a stack")
        } else if !self.has_migration && self.steps.contains(&Step::Deploy(Application::FailedMigration)) {
            Some("a failed migration needs the word `migration`")
        } else {
            None
        }
    }

    /// Returns the number of replicas that fit on one node.
    pub(super) fn places_per_node(&self) -> usize {
        match self.room {
            _ if self.is_global => 1,
            Room::Spare => 64,
            Room::Full => self.replicas.div_ceil(self.nodes),
            Room::OnePerNode => 1,
        }
    }

    /// Returns whether a constraint that matches no node may stop all tasks.
    pub(super) fn may_park(&self) -> bool {
        self.is_global && self.min_available == 0 && !self.update.failure_action.may_roll_back()
    }

    /// Returns whether the settings make an update stop a replica before its replacement starts.
    pub(super) fn stops_first(&self) -> bool {
        match self.update.order {
            UpdateOrder::StopFirst | UpdateOrder::StopFirstInUpdates => true,
            UpdateOrder::StartFirst => false,
            UpdateOrder::Auto => self.storage.is_some(),
        }
    }

    /// Returns whether the case depends on the ports that the application opens.
    pub(super) fn plays_ports(&self) -> bool {
        self.is_unchecked || self.update.order == UpdateOrder::Auto
    }
}

fn parse_step(word: &str) -> Option<Step> {
    let index = |number: &str| number.parse::<usize>().ok()?.checked_sub(1);
    Some(match word.split_once(':').unwrap_or((word, "")) {
        ("wait", seconds) => Step::Wait(seconds.parse().ok()?),
        ("deploy", name) => Step::Deploy(Application::from_str(name, false).ok()?),
        ("retry", "") => Step::Retry,
        ("reroute", "") => Step::Reroute,
        ("rollback", "") => Step::Rollback,
        ("abort", "") => Step::Abort,
        ("continue", "") => Step::Continue,
        ("scale", "up") => Step::Scale(1),
        ("scale", "down") => Step::Scale(-1),
        ("rebalance", "") => Step::Rebalance,
        ("drain", host) => Step::Drain(index(host)?),
        ("crash", position) => Step::Crash(index(position)?),
        ("lose", host) => Step::Lose(index(host)?),
        ("cut", host) => Step::Cut(index(host)?),
        ("unmount", host) => Step::Unmount(index(host)?),
        ("registry-down", "") => Step::RegistryDown,
        ("election", "") => Step::Election,
        ("no-quorum", "") => Step::NoQuorum,
        ("heal", "") => Step::Heal,
        _ => return None,
    })
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.words.join(" "))
    }
}
