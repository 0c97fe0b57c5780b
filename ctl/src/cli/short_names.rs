//! Lets a command name a stack's services without the stack's prefix. The stack is `-p`, or else the project in this
//! directory. A short name is refused if `shoal deploy` could select another stack with the same files. The rule for
//! a name is in `command/service/name.rs`.

use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{Arg, ArgMatches, Command};
use shoal_client::api::NameQuery;
use shoal_client::exit::{self, usage_error};
use shoal_client::session::Session;

use super::TopLevelCommand;
use crate::command::job::JobCommand;
use crate::command::service::ServiceCommand;
use crate::command::service::name::{StackServices, position, split};
use crate::command::stack::files::current_project;

/// The id of the option that names the stack.
const STACK_OPTION: &str = "project_name";

/// Adds the option that names the stack to a top-level command, or to its subcommands, if [`references`] covers them.
pub(super) fn add_stack_option(command: Command) -> Command {
    let add = |command: Command| {
        let is_taken = command.get_arguments().any(|arg| arg.get_short() == Some('p'));
        command.arg(
            Arg::new(STACK_OPTION)
                .short((!is_taken).then_some('p'))
                .long("project-name")
                .value_name("STACK")
                .value_parser(NonEmptyStringValueParser::new())
                .help("Stack of the services; defaults to the Compose project in this directory"),
        )
    };
    match command.get_name() {
        "exec" | "port-forward" | "cp" | "why" | "top" | "run" => add(command),
        "job" | "service" => command.mut_subcommands(|verb| match verb.get_name() {
            "create" | "ls" => verb,
            _ => add(verb),
        }),
        _ => command,
    }
}

/// The options of a command line that bear on the stack of its short names.
#[derive(Debug, Default)]
pub(super) struct StackChoice {
    stack: Option<String>,
    /// The files of `--env-file`. They set a container's variables here, but select the stack in `shoal deploy`.
    env_files: Vec<PathBuf>,
}

impl StackChoice {
    pub(super) fn read(mut matches: &ArgMatches) -> Self {
        while let Some((_, inner)) = matches.subcommand() {
            matches = inner;
        }
        let values = |id| {
            matches
                .try_get_many::<String>(id)
                .ok()
                .flatten()
                .into_iter()
                .flatten()
        };
        Self {
            stack: values(STACK_OPTION).next().cloned(),
            env_files: values("env_file")
                .chain(values("env-file"))
                .map(PathBuf::from)
                .collect(),
        }
    }

    /// Returns the reason why the project's `stack` may not be the one that the user means.
    fn doubt(&self, stack: &str) -> Option<String> {
        // A pipe can be read only once, and the command needs its content.
        if let Some(pipe) = self
            .env_files
            .iter()
            .find(|path| path.exists() && !path.is_file())
        {
            return Some(format!("{} may select another stack", pipe.display()));
        }
        let first = self.env_files.first()?.display();
        let (other, _) = current_project(self.env_files.clone())?;
        (other != stack).then(|| format!("with {first}, a deploy selects the stack {other} and not {stack}"))
    }
}

/// Adds the prefix to each service that `command` names by its short name.
pub(super) async fn expand(
    session: &Session,
    choice: &StackChoice,
    command: &mut TopLevelCommand,
) -> anyhow::Result<()> {
    let accepts_nodes = matches!(command, TopLevelCommand::Why(_) | TopLevelCommand::Top(_));
    let has_own_codes = matches!(command, TopLevelCommand::Exec(_) | TopLevelCommand::Run(_));
    let references = references(command);
    let result = match &choice.stack {
        Some(stack) => expand_in_stack(session, stack, references).await,
        None if references.is_empty() => Ok(()),
        None => expand_in_project(session, choice, references, accepts_nodes).await,
    };
    result.map_err(|error| {
        if has_own_codes {
            exit::into_exec_failure(error)
        } else {
            error
        }
    })
}

/// An unknown name gets the prefix too, so that it cannot select a service outside the stack.
async fn expand_in_stack(session: &Session, stack: &str, references: Vec<&mut String>) -> anyhow::Result<()> {
    if references.is_empty() {
        return Err(usage_error(format!(
            "--project-name needs a service: name one of stack {stack}"
        )));
    }
    let prefix = format!("{stack}_");
    let services = read_services(session, stack).await;
    // The command reports an outage or an unknown name itself, in its own format.
    let services = services.unwrap_or_else(|_| StackServices::new(stack, &[]));
    for reference in references {
        match services.expand(reference) {
            Ok(expanded) => *reference = expanded,
            Err(_) if reference.starts_with(&prefix) => {}
            Err(_) => reference.insert_str(0, &prefix),
        }
    }
    Ok(())
}

/// The full name of a service or node wins.
async fn expand_in_project(
    session: &Session,
    choice: &StackChoice,
    references: Vec<&mut String>,
    accepts_nodes: bool,
) -> anyhow::Result<()> {
    let Some((stack, doubts)) = current_project(Vec::new()) else {
        return Ok(());
    };
    let prefix = format!("{stack}_");
    let names = match read_names(session, accepts_nodes).await {
        // These may be full names, so the command can report the outage itself, in its own format.
        Err(_) if references.iter().all(|reference| reference.starts_with(&prefix)) => return Ok(()),
        names => names?,
    };
    for reference in references
        .into_iter()
        .filter(|reference| is_short(reference, &stack, &names, accepts_nodes))
    {
        if let Some(doubt) = doubts.first().cloned().or_else(|| choice.doubt(&stack)) {
            return Err(usage_error(format!(
                "cannot determine the stack of {reference} ({doubt}): pass it with --project-name"
            )));
        }
        reference.insert_str(0, &prefix);
    }
    Ok(())
}

async fn read_services(session: &Session, stack: &str) -> anyhow::Result<StackServices> {
    let mut cluster = session.cluster().await?;
    let services = StackServices::read(&mut cluster, stack).await?;
    session.release(cluster);
    Ok(services)
}

async fn read_names(session: &Session, with_nodes: bool) -> anyhow::Result<Vec<String>> {
    let mut cluster = session.cluster().await?;
    let mut objects = cluster.names(&NameQuery::Services).await?;
    if with_nodes {
        objects.extend(cluster.names(&NameQuery::Nodes).await?);
    }
    session.release(cluster);
    Ok(objects.into_iter().map(|object| object.name).collect())
}

/// Returns whether a reference names a service of `stack` without the prefix. Where a command accepts nodes, a node's name or a
/// text with several dots is a hostname.
fn is_short(reference: &str, stack: &str, names: &[String], accepts_nodes: bool) -> bool {
    let (service, rest) = split(reference);
    let is_hostname =
        rest.matches('.').count() > 1 || names.iter().any(|name| name.eq_ignore_ascii_case(reference));
    let found = position(stack, service, names).filter(|_| !(accepts_nodes && is_hostname));
    found.is_some_and(|index| !names[index].eq_ignore_ascii_case(service))
}

fn references(command: &mut TopLevelCommand) -> Vec<&mut String> {
    use {JobCommand as Job, ServiceCommand as Service, TopLevelCommand as Top};
    match command {
        Top::Exec(args) => vec![&mut args.task],
        Top::PortForward(args) => vec![&mut args.task],
        Top::Cp(args) => args.tasks(),
        Top::Why(args) => vec![&mut args.wanted],
        Top::Top(args) => args.wanted.iter_mut().collect(),
        Top::Run(args) => args.service.iter_mut().collect(),
        Top::Job(Job::Run(timed)) => vec![&mut timed.args.service],
        Top::Job(
            Job::Suspend { service }
            | Job::Resume { service }
            | Job::History { service, .. }
            | Job::Logs { service, .. },
        )
        | Top::Service(Service::Promote { service, .. } | Service::Abort { service, .. }) => vec![service],
        Top::Service(Service::Update(args)) => vec![&mut args.service],
        Top::Service(Service::Rollback(args)) => vec![&mut args.service],
        Top::Service(Service::Logs(args)) => vec![&mut args.service],
        Top::Service(Service::History(args)) => vec![&mut args.service],
        Top::Service(Service::Inspect { services, .. }) => services.iter_mut().collect(),
        Top::Service(Service::Ps(args)) => args.services.iter_mut().collect(),
        Top::Service(Service::Wait(args)) => args.services.iter_mut().collect(),
        Top::Service(Service::Rm(args) | Service::Restart(args)) => args.services.iter_mut().collect(),
        Top::Service(Service::Scale(args)) => args.scales.iter_mut().collect(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn full_name_wins_and_an_unknown_one_stays() {
        let names = ["shop_web", "shop_db", "db", "shop_shop_cache", "web.lan"].map(str::to_owned);
        let is_short = |reference| super::is_short(reference, "shop", &names, true);
        assert!(
            ["web", "web.2", "web.h1", "WEB=3", "shop_cache"]
                .into_iter()
                .all(is_short)
        );
        assert!(
            !["db", "db.1", "shop_web", "api", "web.example.com", "web.lan"]
                .into_iter()
                .any(is_short)
        );
        assert!(super::is_short("web.h1.example.com", "shop", &names, false));
    }
}
