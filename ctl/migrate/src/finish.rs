//! The end of a migration: the hosts leave the Swarm, and the ways back are deleted.
//!
//! The other hosts leave first, and each stays in the Swarm's list until it is clean. The manager that this command
//! talks to keeps its quorum until the last step, so a repeated run finds the work that is left.

mod host;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use shoal_client::api::ContentKind;
use shoal_client::session::Session;
use shoal_client::ssh::Destination;
use shoal_terminal::confirm::ConfirmArgs;

use self::host::LeavingHost;
use crate::check::ClusterObjects;
use crate::cutover::{Migration, end_checks};
use crate::engine::{Engine, EngineAddress};
use crate::group::Group;
use crate::hosts::{NodeChanges, OriginHost};
use crate::record::{self, MoveRecord};
use crate::secrets::{self, SecretArgs};
use crate::swarm::{Swarm, translate};
use crate::view::{SwarmNode, SwarmRole};
use crate::{list, loose_ends, prepare, step};
use shoal_hosts::setup::{Logins, retry};

/// Allows for an election among Swarm's managers.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(90);

/// Finishes the migration of the Engine's Swarm and Compose projects. Returns the command's last line.
pub async fn finish(
    session: &Session,
    engine: Engine,
    logins: &[Destination],
    secrets: &SecretArgs,
    confirm: ConfirmArgs,
) -> anyhow::Result<String> {
    let own = LeavingHost::open(&engine.address).await?;
    let records = records_of(&engine)?;
    if !engine.is_in_swarm() && records.is_empty() {
        ensure!(
            logins.is_empty(),
            "{} is not in a Swarm: name a Swarm manager with --from, or no other host",
            own.name
        );
        own.leave().await?;
        return Ok(format!("{} is in no Swarm, and has no move to finish", own.name));
    }
    let mut migration = Migration::open(engine, session.cluster().await?).await?;
    let is_project_on_worker =
        !records.is_empty() && migration.engine.is_in_swarm() && !migration.engine.is_swarm_manager();
    let swarm = if migration.engine.is_in_swarm() && !is_project_on_worker {
        Swarm::read(&migration.engine).await?
    } else {
        Swarm::default()
    };
    end_checks(&migration.unmoved(&swarm, &records).await?)?;

    let hosts = swarm.hosts();
    let mut leftovers = migration.leftovers(&swarm, &records).await?;
    secrets.load_files(&mut leftovers.objects)?;
    let missing = secrets.missing(&migration.engine, &hosts, &leftovers.objects);
    let mut problems: Vec<_> = missing
        .iter()
        .map(|problem| format!("{problem}; no service uses it, so `docker secret rm` also works"))
        .collect();
    let others = migration.log_in(&hosts, logins, &mut problems).await?;
    let leaving = others
        .iter()
        .map(|(_, shell)| shell)
        .chain((!is_project_on_worker).then_some(&own));
    problems.extend(leaving.filter_map(LeavingHost::obstacle));
    end_checks(problems.iter().chain(&leftovers.blockers))?;
    let names = list(hosts.iter().map(|host| &host.name).collect::<BTreeSet<_>>());
    let effect = if hosts.is_empty() {
        "the old containers are removed".to_owned()
    } else {
        format!("the Swarm of {names} is deleted")
    };
    confirm
        .confirm(&format!("{effect}, and no move can be undone afterwards"))
        .await?;

    migration.copy_leftovers(leftovers, &hosts).await?;
    let engine = &migration.engine;
    for (host, shell) in others {
        remove_node(engine, host, &shell).await.with_context(|| {
            format!(
                "{} has not left the Swarm; after a fix, the same command continues",
                host.name
            )
        })?;
    }
    if !is_project_on_worker {
        own.leave().await?;
    }
    migration.forget(&records).await?;
    Ok(format!(
        "finished: {effect}; `shoal volume ls` shows unused copies of volumes"
    ))
}

fn records_of(engine: &Engine) -> anyhow::Result<Vec<MoveRecord>> {
    let mut records = record::read_all()?;
    // A host that has left no longer knows the id of its Swarm.
    records.retain(|record| {
        record.is_from(engine)
            || (!record.is_project() && !engine.is_in_swarm() && record.origin_host == engine.info.id)
    });
    Ok(records)
}

impl Migration {
    async fn unmoved(&mut self, swarm: &Swarm, records: &[MoveRecord]) -> anyhow::Result<Vec<String>> {
        let mut problems = loose_ends::find(&self.engine, records).await?;
        let is_new = |group: &&Group| !group.is_in(records);
        for group in translate::groups(swarm).iter().filter(is_new) {
            let command = format!(
                "{} {}",
                self.engine.address.command("move"),
                shell_words::join(group.names())
            );
            problems.push(format!(
                "Swarm still runs {}: run `{command}`, or remove the services",
                list(group.names())
            ));
        }
        for record in records {
            if record.cluster != self.cluster_id {
                problems.push(format!(
                    "{} moved to another Shoal cluster: select its context",
                    list(record.names())
                ));
            }
        }
        Ok(problems)
    }

    /// Returns the networks, secrets and configs that no move has copied, and that would end with the Swarm.
    async fn leftovers(&mut self, swarm: &Swarm, records: &[MoveRecord]) -> anyhow::Result<Group> {
        let objects = ClusterObjects::read(&mut self.cluster).await?;
        let is_left = |kind: &'static str, name: &str| {
            !objects.has(kind, name)
                && !records
                    .iter()
                    .any(|record| record.created.contains(&(kind.to_owned(), name.to_owned())))
        };
        let mut group = Group::default();
        swarm
            .user_networks()
            .for_each(|network| translate::add_network(swarm, network, &mut group));
        group.objects.networks.retain(|name, _| is_left("network", name));
        for (kind, stored) in [
            (ContentKind::Secret, &swarm.secrets),
            (ContentKind::Config, &swarm.configs),
        ] {
            for object in stored
                .iter()
                .filter(|object| is_left(kind.as_str(), &object.spec.name))
            {
                translate::add_content(kind, object, &mut group);
            }
        }
        objects.check(&mut group);
        Ok(group)
    }

    async fn copy_leftovers(&mut self, mut leftovers: Group, hosts: &[OriginHost]) -> anyhow::Result<()> {
        secrets::read_from_swarm(&self.engine, &mut leftovers.objects).await?;
        prepare::object_names(&leftovers.objects)
            .iter()
            .for_each(|(kind, name)| step(&format!("copying the unused {kind} {name}")));
        prepare::create_objects(&mut self.cluster, &leftovers.objects).await?;
        let rows = self.cluster.nodes(Vec::new()).await?;
        NodeChanges::plan(hosts, rows.into_iter().map(|row| row.node).collect())
            .apply(&mut self.cluster)
            .await
    }

    /// Deletes the records, and the stopped containers of projects. Their volumes stay.
    async fn forget(&self, records: &[MoveRecord]) -> anyhow::Result<()> {
        for record in records {
            for container in &record.origin.containers {
                self.engine
                    .delete(&format!("/containers/{}", container.id))
                    .await?;
            }
            self.records.delete(record)?;
        }
        Ok(())
    }

    /// Logs in to the Swarm's other hosts, with the given logins or those that the context remembers.
    async fn log_in<'h>(
        &mut self,
        hosts: &'h [OriginHost],
        given: &[Destination],
        problems: &mut Vec<String>,
    ) -> anyhow::Result<Vec<(&'h OriginHost, LeavingHost)>> {
        let (saved, nodes) = (
            Logins::load(self.cluster.context_folder())?,
            self.cluster.nodes(Vec::new()).await?,
        );
        let mut open = async |login: &Destination| {
            LeavingHost::open(&EngineAddress::Ssh(login.clone()))
                .await
                .map_err(|error| problems.push(format!("{error:#}")))
                .ok()
        };
        let (mut shells, mut matched, mut unmatched) = (Vec::new(), Vec::new(), Vec::new());
        for login in given {
            shells.extend(open(login).await);
        }
        for host in hosts.iter().filter(|host| host.id != self.engine.swarm_node()) {
            let is_host = |shell: &LeavingHost| {
                shell.swarm_node == host.id || (shell.swarm_node.is_empty() && shell.name == host.name)
            };
            let login = nodes
                .iter()
                .find(|row| row.node.name() == host.name)
                .and_then(|row| saved.get(&row.node.id.to_string()));
            if let Some(login) = login.filter(|_| !shells.iter().any(is_host)) {
                shells.extend(open(&login).await);
            }
            match shells.iter().position(is_host) {
                Some(index) => matched.push((host, shells.remove(index))),
                None => unmatched.push(host),
            }
        }
        problems.extend(unmatched.into_iter().map(|OriginHost { name, id, is_down, .. }| match is_down {
            true => format!("node {name} is down: start it, or if it is gone or has left, run `docker node rm --force {id}`"),
            false => format!("there is no SSH login for {name}: add USER@HOST to the command"),
        }));
        Ok(matched)
    }
}

async fn remove_node(engine: &Engine, host: &OriginHost, shell: &LeavingHost) -> anyhow::Result<()> {
    let path = format!("/nodes/{}", host.id);
    // A manager that left without a demotion would still count towards the quorum.
    retry(MEMBERSHIP_TIMEOUT, async || {
        let node: SwarmNode = engine.get(&path).await?;
        if node.spec.role == SwarmRole::Manager {
            let mut spec = node.spec.json;
            spec["Role"] = "worker".into();
            engine
                .post(&format!("{path}/update?version={}", node.version.index), &spec)
                .await?;
        }
        ensure!(
            node.manager_status.is_none(),
            "it is still one of Swarm's managers"
        );
        Ok(())
    })
    .await?;
    shell.leave().await?;
    retry(MEMBERSHIP_TIMEOUT, async || {
        engine.delete(&format!("{path}?force=true")).await
    })
    .await
}
