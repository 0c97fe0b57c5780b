//! Maps an argument, identified by its subcommand path and its clap id, to the source of its completion
//! candidates.

use clap::{Arg, ValueHint};
use shoal_client::api::NameQuery;

/// The source of an argument's candidates, in addition to the possible values that clap defines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ValueSource {
    /// No further candidates.
    None,
    Files,
    Directories,
    /// Names of cluster objects or contexts.
    Names(NameSet),
}

/// The set of names that an argument accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum NameSet {
    /// Locally saved contexts.
    Contexts,
    /// Cluster objects of one type.
    Objects(NameQuery),
    /// Services in the form `NAME=REPLICAS`.
    ScaleSpecs(NameQuery),
    ServicesAndTasks,
    /// Services, nodes and tasks.
    All,
}

impl NameSet {
    /// Returns the object types to fetch from the cluster. Empty for contexts, which are local.
    pub(super) fn object_types(&self) -> Vec<NameQuery> {
        match self {
            Self::Contexts => Vec::new(),
            Self::Objects(query) | Self::ScaleSpecs(query) => vec![query.clone()],
            Self::ServicesAndTasks => vec![NameQuery::Services, NameQuery::Tasks],
            Self::All => vec![NameQuery::Services, NameQuery::Nodes, NameQuery::Tasks],
        }
    }

    /// Returns the text to append to each completed name.
    pub(super) const fn suffix(&self) -> &'static str {
        match self {
            Self::ScaleSpecs(_) => "=",
            _ => "",
        }
    }
}

/// Returns the source of candidates for `arg` of the subcommand at `path`. `stack` is the stack that the
/// command line or the current directory selects, if any.
pub(super) fn for_arg(path: &[&str], arg: &Arg, stack: Option<&str>) -> ValueSource {
    match arg.get_value_hint() {
        ValueHint::AnyPath | ValueHint::FilePath => return ValueSource::Files,
        ValueHint::DirPath => return ValueSource::Directories,
        _ => {}
    }
    // In `shoal service ps`, the noun is `service` and the verb is `ps`. An id is the name of the field in
    // the command's clap struct, or of the flag in `crate::flags`.
    let noun = path.first().copied().unwrap_or_default();
    let verb = path.get(1).copied().unwrap_or_default();
    let id = arg.get_id().as_str();
    if id == "context" {
        return ValueSource::Names(NameSet::Contexts);
    }
    match noun {
        _ if id == "project_name" => names_of(NameQuery::Stacks),
        "context" if ["use", "rm", "update"].contains(&verb) && id != "manager" => {
            ValueSource::Names(NameSet::Contexts)
        }
        "service" => for_service_arg(verb, id),
        "stack" => for_stack_arg(verb, id, stack),
        "ps" | "logs" if id == "services" && stack.is_none() => names_of(NameQuery::Services),
        "deploy" | "down" | "restart" | "ps" | "logs" => for_stack_arg(noun, id, stack),
        "node" if ["node", "nodes", "names"].contains(&id) => names_of(NameQuery::Nodes),
        "simulate" if ["kill", "drain"].contains(&id) => names_of(NameQuery::Nodes),
        "exec" | "port-forward" if id == "task" => ValueSource::Names(NameSet::ServicesAndTasks),
        "why" | "top" if id == "wanted" => ValueSource::Names(NameSet::All),
        "run" => for_service_arg("create", id),
        "network" if id == "names" => names_of(NameQuery::Networks),
        "secret" if id == "names" => names_of(NameQuery::Secrets),
        "config" if id == "names" => names_of(NameQuery::Configs),
        "volume" if id == "volumes" || id == "volume" => names_of(NameQuery::Volumes),
        "volume" if ["node", "from", "to"].contains(&id) => names_of(NameQuery::Nodes),
        "operator" | "audit" if ["operator", "operators"].contains(&id) => names_of(NameQuery::Operators),
        "operator" if id == "stack" => names_of(NameQuery::Stacks),
        "cert" if ["certificate", "certificates"].contains(&id) => names_of(NameQuery::Certificates),
        "ingress" if id == "default_certificate" => names_of(NameQuery::Certificates),
        "job" if id == "service" => names_of(NameQuery::Services),
        "backup" => for_backup_arg(id),
        "notify" if ["notifier", "notifiers"].contains(&id) => names_of(NameQuery::Notifiers),
        "registry" if id == "registry" => names_of(NameQuery::Registries),
        _ => ValueSource::None,
    }
}

fn for_service_arg(verb: &str, id: &str) -> ValueSource {
    match id {
        "service" if verb == "logs" => ValueSource::Names(NameSet::ServicesAndTasks),
        "service" | "services" => names_of(NameQuery::Services),
        "scales" => ValueSource::Names(NameSet::ScaleSpecs(NameQuery::Services)),
        "network" | "network-add" | "network-rm" => names_of(NameQuery::Networks),
        "secret" | "secret-add" | "secret-rm" => names_of(NameQuery::Secrets),
        "config" | "config-add" | "config-rm" => names_of(NameQuery::Configs),
        "backup-rm" => names_of(NameQuery::Volumes),
        "env-file" => ValueSource::Files,
        _ => ValueSource::None,
    }
}

fn for_backup_arg(id: &str) -> ValueSource {
    match id {
        "volume" => names_of(NameQuery::Volumes),
        "node" => names_of(NameQuery::Nodes),
        "credentials" => names_of(NameQuery::Secrets),
        "target" | "targets" | "to" => names_of(NameQuery::BackupTargets),
        _ => ValueSource::None,
    }
}

fn for_stack_arg(verb: &str, id: &str, stack: Option<&str>) -> ValueSource {
    // Without a stack name on the command line, complete full service names.
    let services = || {
        stack.map_or(NameQuery::Services, |stack| {
            NameQuery::ServicesOf(stack.to_owned())
        })
    };
    match (id, stack) {
        ("only", _) => names_of(services()),
        ("scale", _) => ValueSource::Names(NameSet::ScaleSpecs(services())),
        ("stack" | "stacks" | "images_from", _) => names_of(NameQuery::Stacks),
        ("services", Some(_)) if verb != "services" => names_of(services()),
        _ => ValueSource::None,
    }
}

const fn names_of(query: NameQuery) -> ValueSource {
    ValueSource::Names(NameSet::Objects(query))
}
