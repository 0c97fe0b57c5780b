//! Takes a group through the phases of a move.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use shoal_client::api::ClusterClient;
use shoal_client::exit::{self, Exit, ExitError};
use shoal_terminal::wait::{self, Goal, WaitArgs};
use shoal_text::words::count_of;
use tokio::time::Instant;

use crate::engine::Engine;
use crate::group::{self, Group};
use crate::images::{self, Credentials};
use crate::observe::Observation;
use crate::plan::{self, MovePlan};
use crate::record::{self, MovePhase, MoveRecord, RecordStore};
use crate::secrets::{self, SecretArgs};
use crate::survey::{Selection, Survey};
use crate::{list, loose_ends, prepare, project, step, swarm, warn};
use shoal_hosts::setup::retry;

/// The time for a host to release the name or the subnet of a network.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(45);

pub struct MoveOptions {
    pub selection: Selection,
    pub secrets: SecretArgs,
    /// How long the services may make no progress towards their health.
    pub timeout: Duration,
}

/// The connections to both systems, and the lock on the records.
pub struct Migration {
    pub(crate) engine: Engine,
    pub(crate) cluster: ClusterClient,
    pub(crate) cluster_id: String,
    pub(crate) records: RecordStore,
}

impl Migration {
    pub async fn open(engine: Engine, mut cluster: ClusterClient) -> anyhow::Result<Self> {
        cluster.require_admin("a migration").await?;
        let status = cluster.status().await?;
        ensure!(
            status.paused.is_none(),
            "scheduling is paused after a restore: run `shoal cluster resume` first"
        );
        Ok(Self {
            engine,
            cluster,
            cluster_id: status.id,
            records: RecordStore::lock()?,
        })
    }

    /// Moves the selected workloads, or continues their move. Returns the command's last line.
    pub async fn run(&mut self, options: &MoveOptions) -> anyhow::Result<String> {
        let start = Instant::now();
        let mut record = match self.find_record(&options.selection.names).await? {
            Some(record) if record.phase == MovePhase::Undoing => bail!(record.status(&self.engine)),
            Some(record) if record.phase == MovePhase::Moved => return self.confirm_moved(&record).await,
            Some(record) if record.phase != MovePhase::Preparing => record,
            earlier => self.begin(options, earlier).await?,
        };
        let credentials = options.selection.credentials(&record.workloads);
        let Err(error) = self.switch(&mut record, &credentials, options.timeout).await else {
            if let Err(error) = swarm::control::unmark(&self.engine, &record).await {
                warn(&format!(
                    "other machines still see the move as unfinished: {error:#}"
                ));
            }
            return Ok(format!(
                "moved {} in {} s; the way back is `{}`, until `{}`",
                list(record.names()),
                start.elapsed().as_secs(),
                record.command(&self.engine, "undo"),
                self.engine.address.command("finish")
            ));
        };
        if [Exit::Interrupted, Exit::NoManager].contains(&exit::from_error(&error)) {
            return Err(ExitError::with(
                exit::from_error(&error),
                format!("{error:#}\n{}", record.status(&self.engine)),
            ));
        }
        step(&format!("the move failed, and is being undone: {error:#}"));
        Err(match self.return_to_origin(&mut record, &credentials).await {
            Ok(()) => ExitError::with(
                Exit::RolledBack,
                format!(
                    "{} runs {} again, because the move failed: {error:#}",
                    record.origin_name(),
                    list(record.names())
                ),
            ),
            Err(error) => error,
        })
    }

    /// Returns the record of a move from this origin that has one of the workloads. It must have exactly those.
    pub(crate) async fn find_record(&self, names: &[String]) -> anyhow::Result<Option<MoveRecord>> {
        let names: BTreeSet<&str> = names.iter().map(String::as_str).collect();
        let mut records = record::read_all()?;
        records.retain(|record| record.cluster == self.cluster_id && !record.names().is_disjoint(&names));
        let Some(record) = records.pop() else {
            return Ok(None);
        };
        if !record.is_project() && self.engine.is_in_swarm() {
            swarm::read_nodes(&self.engine).await?;
        }
        ensure!(
            record.is_from(&self.engine),
            "{} came from another Engine: pass --from {}",
            list(record.names()),
            record.from
        );
        ensure!(
            record.names() == names,
            "name exactly the workloads of the earlier move. {}",
            record.status(&self.engine)
        );
        Ok(Some(record))
    }

    async fn confirm_moved(&mut self, record: &MoveRecord) -> anyhow::Result<String> {
        if let Some(problem) = loose_ends::of_move(&self.engine, record).await? {
            bail!(problem);
        }
        let status = record.status(&self.engine);
        ensure!(
            !self.service_ids(record).await?.is_empty(),
            "Shoal no longer has the services, so undo the move first. {status}"
        );
        Ok(format!("nothing to change. {status}"))
    }

    /// Reads the selection as one group.
    async fn survey(&self, selection: &Selection) -> anyhow::Result<Survey> {
        let mut survey = Survey::read(&self.engine, selection).await?;
        let mut all = Group::default();
        survey.groups.drain(..).for_each(|group| all.absorb(group));
        ensure!(
            all.names()
                .iter()
                .all(|name| selection.names.iter().any(|named| named == name)),
            "{} share {}, and must move together: `{} {}`",
            list(all.names()),
            list(&all.ties),
            self.engine.address.command("move"),
            shell_words::join(all.names())
        );
        survey.groups.push(all);
        Ok(survey)
    }

    async fn plan(&mut self, survey: Survey, selection: &Selection) -> anyhow::Result<MovePlan> {
        let observed = Observation::read(&self.engine, Some(&mut self.cluster), &survey, selection).await?;
        plan::for_move(survey, &observed, selection)
    }

    /// Checks the group, and does all that is possible while the origin runs it. `earlier` is an interrupted attempt.
    async fn begin(
        &mut self,
        MoveOptions {
            selection, secrets, ..
        }: &MoveOptions,
        earlier: Option<MoveRecord>,
    ) -> anyhow::Result<MoveRecord> {
        step("checking");
        let mut survey = self.survey(selection).await?;
        secrets.load_files(&mut survey.groups[0].objects)?;
        let mut plan = self.plan(survey, selection).await?;
        let missing = secrets.missing(&self.engine, &plan.hosts, &plan.groups[0].objects);
        end_checks(plan.blockers().chain(&missing))?;
        let mut group = plan.groups.remove(0);
        let differences = group
            .workloads
            .iter()
            .flat_map(|workload| &workload.findings.differences);
        for note in plan.nodes.notes.iter().chain(differences) {
            anstream::eprintln!("note: {}", shoal_text::escape::line(note));
        }

        let (id, mut created) = earlier.map_or_else(
            || (shoal_client::clock::request_id(), BTreeSet::new()),
            |earlier| (earlier.id, earlier.created),
        );
        created.extend(prepare::object_names(&group.objects));
        let mut record = MoveRecord {
            id,
            origin_id: record::origin_id(&self.engine, selection.project.is_some()).to_owned(),
            origin_host: record::origin_id(&self.engine, true).to_owned(),
            from: self.engine.address.to_string(),
            cluster: self.cluster_id.clone(),
            phase: MovePhase::Preparing,
            workloads: group.workloads.clone(),
            origin: group.origin.clone(),
            created,
        };
        self.records.save(&mut record, MovePhase::Preparing)?;
        if let Err(error) = self.prepare(&mut group, plan, selection).await {
            if let Err(error) = self.return_to_origin(&mut record, &Credentials::new()).await {
                warn(&format!("{error:#}"));
            }
            return Err(error.context(format!("nothing was stopped on {}", record.origin_name())));
        }
        Ok(record)
    }

    async fn prepare(
        &mut self,
        group: &mut Group,
        plan: MovePlan,
        selection: &Selection,
    ) -> anyhow::Result<()> {
        secrets::read_from_swarm(&self.engine, &mut group.objects).await?;
        step("copying node labels, networks, secrets and configs");
        plan.nodes.apply(&mut self.cluster).await?;
        prepare::create_objects(&mut self.cluster, &group.objects).await?;
        let credentials = selection.credentials(&group.workloads);
        if !plan.pulls.is_empty() {
            step("pulling images");
            images::pull(&mut self.cluster, plan.pulls, &credentials).await?;
        }
        for workload in &group.workloads {
            prepare::rehearse(&mut self.cluster, workload, &credentials).await?;
        }
        let survey = self.survey(selection).await?;
        let again = self.plan(survey, selection).await?;
        if let Some(blocker) = again.blockers().next() {
            bail!("the services changed during the preparation: {blocker}");
        }
        let now = &again.groups[0];
        let has_same_hosts = now.workloads.iter().zip(&group.workloads).all(|(now, before)| {
            now.data_hosts == before.data_hosts && now.anonymous_volumes == before.anonymous_volumes
        });
        ensure!(
            now.origin == group.origin && has_same_hosts,
            "the services changed during the preparation: run the command again"
        );
        Ok(())
    }

    /// Stops the origin's services, starts Shoal's, and waits until they are healthy.
    async fn switch(
        &mut self,
        record: &mut MoveRecord,
        credentials: &Credentials,
        timeout: Duration,
    ) -> anyhow::Result<()> {
        let count = count_of(group::services(&record.workloads).count() as u64, "service");
        if record.phase == MovePhase::Preparing {
            self.records.save(record, MovePhase::Stopping)?;
        }
        step(&format!("stopping {count} on {}", record.origin_name()));
        match record.is_project() {
            true => project::control::stop(&self.engine, record).await?,
            false => swarm::control::stop(&self.engine, &mut self.cluster, record).await?,
        }
        for (name, network) in &record.origin.networks {
            let removed = retry(RELEASE_TIMEOUT, async || {
                self.engine.delete(&format!("/networks/{}", network.id)).await
            });
            removed
                .await
                .with_context(|| format!("cannot remove the old network {name}"))?;
        }

        self.records.save(record, MovePhase::Starting)?;
        step(&format!("starting {count} on Shoal"));
        for workload in &record.workloads {
            // The managers refuse a project's subnet until the agent reports that its route is gone.
            let has_subnet = workload
                .spec
                .networks
                .iter()
                .any(|network| !network.subnet.is_empty());
            let patience = if has_subnet {
                RELEASE_TIMEOUT
            } else {
                Duration::ZERO
            };
            retry(patience, async || {
                prepare::deploy(&mut self.cluster, workload, credentials).await
            })
            .await?;
        }
        step("waiting until they are healthy");
        let goals = wait::same_goal(self.service_ids(record).await?, Goal::Running);
        let healthy = wait::until_complete(
            &mut self.cluster,
            goals,
            WaitArgs::with_timeouts(timeout),
            async |_| false,
        )
        .await;
        healthy.map_err(|error| wait::without_advice(&error))?;
        self.records.save(record, MovePhase::Moved)
    }

    /// Returns the ids of the move's services in Shoal.
    pub(crate) async fn service_ids(&mut self, record: &MoveRecord) -> anyhow::Result<Vec<String>> {
        let rows = self.cluster.services(Vec::new()).await?;
        let own = rows
            .iter()
            .filter(|row| group::services(&record.workloads).any(|service| service.name == row.service.name));
        Ok(own.map(|row| row.service.id.to_string()).collect())
    }
}

/// Fails with all the problems, if there are any.
pub(crate) fn end_checks<'p>(problems: impl IntoIterator<Item = &'p String>) -> anyhow::Result<()> {
    problems
        .into_iter()
        .cloned()
        .collect::<shoal_hosts::setup::Problems>()
        .end_checks()
}
