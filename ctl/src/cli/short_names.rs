//! Lets a command name a stack's services without the stack's prefix. The stack is `-p`, or else the project in this
//! directory. A short name is refused if `shoal deploy` could select another stack with the same files.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{Arg, ArgMatches, Command};
use shoal_client::api::NameQuery;
use shoal_client::exit::{self, usage_error};
use shoal_client::session::Session;

use super::TopLevelCommand;
use crate::command::job::JobCommand;
use crate::command::service::ServiceCommand;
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
        Some(stack) => expand_in_stack(stack, references),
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

/// Every name gets the prefix, so that it cannot select a service outside the stack.
fn expand_in_stack(stack: &str, references: Vec<&mut String>) -> anyhow::Result<()> {
    if references.is_empty() {
        return Err(usage_error(format!(
            "--project-name needs a service: name one of stack {stack}"
        )));
    }
    let prefix = format!("{stack}_");
    for reference in references
        .into_iter()
        .filter(|reference| !reference.starts_with(&prefix))
    {
        reference.insert_str(0, &prefix);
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
    if references.iter().all(|reference| reference.starts_with(&prefix)) {
        return Ok(());
    }
    let names = read_names(session, accepts_nodes).await?;
    for reference in references
        .into_iter()
        .filter(|reference| is_short(reference, &prefix, &names))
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

/// Returns the names in lower case, as the managers compare them.
async fn read_names(session: &Session, with_nodes: bool) -> anyhow::Result<BTreeSet<String>> {
    let mut cluster = session.cluster().await?;
    let mut objects = cluster.names(&NameQuery::Services).await?;
    if with_nodes {
        objects.extend(cluster.names(&NameQuery::Nodes).await?);
    }
    Ok(objects
        .into_iter()
        .map(|object| object.name.to_lowercase())
        .collect())
}

/// A slot or a count may follow the name, as in `web.2` and `web=3`. Any other text after a dot makes a hostname.
fn is_short(reference: &str, prefix: &str, names: &BTreeSet<String>) -> bool {
    let name = reference.split('=').next().unwrap_or_default().to_lowercase();
    let service = name
        .split_once('.')
        .filter(|(_, slot)| !slot.contains('.'))
        .map_or(&*name, |(service, _)| service);
    let exists = |prefix: &str| {
        [&*name, service]
            .iter()
            .any(|name| names.contains(&format!("{prefix}{name}")))
    };
    !exists("") && exists(&prefix.to_lowercase())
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
        let names = ["shop_web", "shop_db", "db"].map(str::to_owned).into();
        let is_short = |reference| super::is_short(reference, "shop_", &names);
        assert!(["web", "web.2", "web.h1", "WEB=3"].into_iter().all(is_short));
        assert!(
            !["db", "db.1", "shop_web", "api", "web.example.com"]
                .into_iter()
                .any(is_short)
        );
    }
}
