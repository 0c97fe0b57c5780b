//! Lets a command in a project's directory name the project's services without the stack's prefix.

use std::collections::BTreeSet;

use shoal_client::api::NameQuery;
use shoal_client::exit;
use shoal_client::session::Session;

use super::TopLevelCommand;
use crate::command::job::JobCommand;
use crate::command::service::ServiceCommand;
use crate::command::stack::files::current_project;

/// Adds the prefix to each service that `command` names by its short name. The full name of a service or node wins.
pub(super) async fn expand(session: &Session, command: &mut TopLevelCommand) -> anyhow::Result<()> {
    let accepts_nodes = matches!(command, TopLevelCommand::Why(_) | TopLevelCommand::Top(_));
    let has_own_codes = matches!(command, TopLevelCommand::Exec(_) | TopLevelCommand::Run(_));
    let references = references(command);
    let Some(prefix) = (!references.is_empty())
        .then(current_project)
        .flatten()
        .map(|stack| format!("{stack}_"))
    else {
        return Ok(());
    };
    if references.iter().all(|reference| reference.starts_with(&prefix)) {
        return Ok(());
    }
    let names = read_names(session, accepts_nodes).await;
    let names = names.map_err(|error| {
        if has_own_codes {
            exit::into_exec_failure(error)
        } else {
            error
        }
    })?;
    for reference in references
        .into_iter()
        .filter(|reference| is_short(reference, &prefix, &names))
    {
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
