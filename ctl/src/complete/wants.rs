//! Maps an argument, identified by its subcommand path and its clap id, to the source of its completion
//! candidates.

use clap::{Arg, ValueHint};

use crate::client::Named;

/// The source of an argument's candidates, in addition to the possible values that clap defines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Want {
    /// No further candidates.
    Nothing,
    /// File paths.
    Files,
    /// Directory paths.
    Folders,
    /// Names of cluster objects or contexts.
    Live(Kind),
}

/// The set of names that an argument accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Kind {
    /// Locally saved contexts.
    Contexts,
    /// Cluster objects of one type.
    One(Named),
    /// Services in the form `NAME=REPLICAS`.
    Scales(Named),
    /// Services and tasks.
    ServicesAndTasks,
    /// Services, nodes and tasks.
    All,
}

impl Kind {
    /// Returns the object types to fetch from the cluster. Empty for contexts, which are local.
    pub(super) fn named(&self) -> Vec<Named> {
        match self {
            Self::Contexts => Vec::new(),
            Self::One(named) | Self::Scales(named) => vec![named.clone()],
            Self::ServicesAndTasks => vec![Named::Services, Named::Tasks],
            Self::All => vec![Named::Services, Named::Nodes, Named::Tasks],
        }
    }

    /// Returns the text to append to each completed name.
    pub(super) const fn after(&self) -> &'static str {
        match self {
            Self::Scales(_) => "=",
            _ => "",
        }
    }
}

/// Returns the source of candidates for `arg` of the subcommand at `path`. `stack` is the stack name that
/// precedes the argument on the command line, if any.
pub(super) fn of(path: &[&str], arg: &Arg, stack: Option<&str>) -> Want {
    match arg.get_value_hint() {
        ValueHint::AnyPath | ValueHint::FilePath => return Want::Files,
        ValueHint::DirPath => return Want::Folders,
        _ => {}
    }
    let noun = path.first().copied().unwrap_or_default();
    let verb = path.get(1).copied().unwrap_or_default();
    let id = arg.get_id().as_str();
    if id == "context" {
        return Want::Live(Kind::Contexts);
    }
    match noun {
        "context" if ["use", "rm"].contains(&verb) => Want::Live(Kind::Contexts),
        "service" => of_service(verb, id),
        "stack" => of_stack(verb, id, stack),
        "node" if ["node", "nodes", "names"].contains(&id) => one(Named::Nodes),
        "simulate" if ["kill", "drain"].contains(&id) => one(Named::Nodes),
        "exec" if id == "task" => Want::Live(Kind::ServicesAndTasks),
        "why" | "top" if id == "wanted" => Want::Live(Kind::All),
        "run" => of_service("create", id),
        "network" if id == "names" => one(Named::Networks),
        "secret" if id == "names" => one(Named::Secrets),
        "config" if id == "names" => one(Named::Configs),
        "volume" if id == "volumes" || id == "volume" => one(Named::Volumes),
        "volume" if id == "node" => one(Named::Nodes),
        "registry" if id == "registry" => one(Named::Registries),
        _ => Want::Nothing,
    }
}

fn of_service(verb: &str, id: &str) -> Want {
    match id {
        "service" if verb == "logs" => Want::Live(Kind::ServicesAndTasks),
        "service" | "services" => one(Named::Services),
        "scales" => Want::Live(Kind::Scales(Named::Services)),
        "network" | "network-add" | "network-rm" => one(Named::Networks),
        "secret" | "secret-add" | "secret-rm" => one(Named::Secrets),
        "config" | "config-add" | "config-rm" => one(Named::Configs),
        "env-file" => Want::Files,
        _ => Want::Nothing,
    }
}

fn of_stack(verb: &str, id: &str, stack: Option<&str>) -> Want {
    // Without a stack name on the command line, complete full service names.
    let services = || stack.map_or(Named::Services, |stack| Named::ServicesOf(stack.to_owned()));
    match (id, stack) {
        ("only", _) => one(services()),
        ("scale", _) => Want::Live(Kind::Scales(services())),
        ("stack" | "stacks", _) => one(Named::Stacks),
        ("services", Some(_)) if verb != "services" => one(services()),
        _ => Want::Nothing,
    }
}

const fn one(named: Named) -> Want {
    Want::Live(Kind::One(named))
}
