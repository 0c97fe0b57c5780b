//! Removes a group from the Swarm, and creates it there again. Both can be repeated.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use data_encoding::{BASE64, BASE64URL};
use http::Request;
use serde_json::json;
use shoal_client::api::ClusterClient;
use shoal_proto::object::registry::registry_of;
use shoal_proto::spec::container::DEFAULT_STOP_GRACE_MS;

use super::{MARKER_PREFIX, holder, read_nodes, to_host};
use crate::engine::{Engine, encoded};
use crate::hosts::OriginHost;
use crate::images::Credentials;
use crate::record::{MovePhase, MoveRecord, SavedService};
use crate::view::{SwarmContent, SwarmService, SwarmTask, SwarmTaskState};
use crate::{group, list};
use shoal_hosts::setup::retry;

/// The time for Swarm to act on a request.
pub(super) const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the time within which the tasks of a move must have stopped.
pub(crate) fn stop_timeout(record: &MoveRecord) -> Duration {
    let grace_ms = group::services(&record.workloads)
        .filter_map(|service| service.template.container.stop_grace_ms)
        .max();
    SETTLE_TIMEOUT + Duration::from_millis(grace_ms.unwrap_or(DEFAULT_STOP_GRACE_MS))
}

/// Removes the services, and waits until their tasks have ended.
pub(crate) async fn stop(
    engine: &Engine,
    cluster: &mut ClusterClient,
    record: &MoveRecord,
) -> anyhow::Result<()> {
    let hosts: Vec<_> = read_nodes(engine).await?.iter().map(to_host).collect();
    let tasks: Vec<SwarmTask> = engine.get("/tasks").await?;
    for service in engine.get::<Vec<SwarmService>>("/services").await? {
        let name = &service.spec.name;
        ensure!(
            record
                .origin
                .services
                .get(name)
                .is_none_or(|saved| service.id == saved.id),
            "{name} was deployed on Swarm again"
        );
        // An interrupted move can continue long after its plan was made.
        let Some(planned) = record
            .workloads
            .iter()
            .find_map(|workload| workload.data_hosts.get(name))
        else {
            continue;
        };
        let mut live = tasks
            .iter()
            .filter(|task| task.is_live() && task.service.as_ref() == Some(&service.id));
        let is_as_planned = live.all(|task| {
            hosts
                .iter()
                .any(|host| task.node.as_ref() == Some(&host.id) && planned.contains(&host.name))
        });
        ensure!(
            is_as_planned,
            "Swarm has moved a task of {name} since the checks: run the move again"
        );
    }
    mark_unfinished(engine, record).await?;
    holder::hold(engine, cluster, record).await?;
    for service in record.origin.services.values() {
        engine.delete(&format!("/services/{}", service.id)).await?;
    }
    wait_for_removed(engine, record).await?;
    // In a later phase, Shoal's containers have the same names.
    if record.phase == MovePhase::Stopping {
        holder::wait_for_deletion(cluster, record).await?;
    }
    Ok(())
}

/// Waits until no task of a removed service can still run.
async fn wait_for_removed(engine: &Engine, record: &MoveRecord) -> anyhow::Result<()> {
    let remaining: Vec<SwarmService> = engine.get("/services").await?;
    let removed = |task: &SwarmTask| {
        let service = group::services(&record.workloads)
            .find(|service| Some(&record.origin.services[&service.name].id) == task.service.as_ref());
        service.filter(|_| {
            remaining
                .iter()
                .all(|service| Some(&service.id) != task.service.as_ref())
        })
    };
    retry(stop_timeout(record), async || {
        let hosts: Vec<_> = read_nodes(engine).await?.iter().map(to_host).collect();
        for task in engine.get::<Vec<SwarmTask>>("/tasks").await?.iter().filter(|task| task.may_run()) {
            if let (Some(service), Some(host)) = (removed(task), hosts.iter().find(|host| Some(&host.id) == task.node.as_ref()))
                && (!host.is_down || group::must_stop_first(service))
            {
                bail!("Swarm's task of {} on {1} has not stopped: check that host, or if it is gone, run `docker node rm --force {1}`", service.name, host.name);
            }
        }
        Ok(())
    })
    .await
}

/// Creates the services that the Swarm lacks, on the hosts of their data.
pub(crate) async fn restore(
    engine: &Engine,
    record: &MoveRecord,
    credentials: &Credentials,
) -> anyhow::Result<()> {
    wait_for_removed(engine, record).await?;
    let hosts: Vec<_> = read_nodes(engine).await?.iter().map(to_host).collect();
    for (name, saved) in &record.origin.services {
        let data_hosts = record
            .workloads
            .iter()
            .find_map(|workload| workload.data_hosts.get(name));
        let mut kept = record
            .workloads
            .iter()
            .filter_map(|workload| workload.anonymous_volumes.get(name));
        let saved = &kept
            .next()
            .map_or_else(|| saved.clone(), |volumes| saved.with_volumes(volumes));
        let steps = pinned_specs(saved, data_hosts.map_or(&[], Vec::as_slice), &hosts)?;
        restore_service(engine, saved, &steps, credentials)
            .await
            .with_context(|| format!("cannot create {name} on Swarm"))?;
    }
    Ok(())
}

/// Returns the specs that, written in order, put each replica on the host of its data.
///
/// Swarm cannot pin a slot. For several hosts, each spec therefore adds one replica and admits one more host.
pub(crate) fn pinned_specs(
    saved: &SavedService,
    data_hosts: &[String],
    hosts: &[OriginHost],
) -> anyhow::Result<Vec<SavedService>> {
    let spec = saved.view()?;
    if let Some(missing) = data_hosts.iter().find(|name| {
        !hosts
            .iter()
            .any(|host| host.name == **name && host.is_active && !host.is_down)
    }) {
        bail!(
            "the data of {} is on {missing}, which is not an active node of the Swarm: make it one, or use `shoal volume move`",
            spec.name
        );
    }
    let admitting = |admitted: &[String]| {
        let (inside, outside): (Vec<_>, Vec<_>) = hosts
            .iter()
            .partition(|host| admitted.contains(&host.name) && !host.is_down);
        let pins: Vec<String> = match inside[..] {
            [only] => vec![format!("node.id=={}", only.id)],
            _ => outside
                .iter()
                .map(|host| format!("node.id!={}", host.id))
                .collect(),
        };
        saved.pinned(&spec, pins)
    };
    let step = |count: usize| {
        let mut step = admitting(&data_hosts[..count]);
        step.scale(&spec, count);
        step
    };
    Ok(match BTreeSet::from_iter(data_hosts).len() {
        0 => vec![saved.clone()],
        1 => vec![admitting(data_hosts)],
        _ => (1..data_hosts.len())
            .map(step)
            .chain([admitting(data_hosts)])
            .collect(),
    })
}

async fn restore_service(
    engine: &Engine,
    saved: &SavedService,
    steps: &[SavedService],
    credentials: &Credentials,
) -> anyhow::Result<()> {
    let container = saved.view()?.task_template.container_spec;
    let credential = container.and_then(|container| credentials.get(registry_of(&container.image)));
    let auth = credential.map(
        |login| json!({"username": login.username, "password": login.password, "serveraddress": login.host}),
    );
    let auth = auth
        .map(|auth| BASE64URL.encode(auth.to_string().as_bytes()))
        .unwrap_or_default();
    for step in steps {
        let spec = step.view()?;
        // The retries cover a version conflict, and a port that Swarm has not released yet.
        retry(SETTLE_TIMEOUT, async || {
            let current: Option<SwarmService> =
                engine.find(&format!("/services/{}", encoded(&spec.name))).await?;
            // The Engine also matches the start of an id.
            let path = match current.filter(|current| current.spec.name == spec.name) {
                None => "/services/create".to_owned(),
                Some(current) if steps.len() == 1 || current.spec.replicas() >= spec.replicas() => {
                    return Ok(());
                }
                Some(current) => {
                    let id = &current.id;
                    let placed = tasks_of(engine, id)
                        .await?
                        .iter()
                        .filter(|task| task.may_run())
                        .count();
                    ensure!(
                        Some(placed as u64) >= current.spec.replicas(),
                        "Swarm has no node for a replica"
                    );
                    format!("/services/{id}/update?version={}", current.version.index)
                }
            };
            engine
                .send(
                    Request::post(path).header("X-Registry-Auth", &auth),
                    step.spec.to_string().into(),
                )
                .await
                .map(drop)
        })
        .await?;
    }
    Ok(())
}

pub(crate) async fn tasks_of(engine: &Engine, service: &str) -> anyhow::Result<Vec<SwarmTask>> {
    engine
        .get(&format!(
            "/tasks?filters={}",
            encoded(json!({"service": [service]}))
        ))
        .await
}

/// Fails unless every service that ran before the move runs all its tasks.
pub(crate) async fn check_running(engine: &Engine, record: &MoveRecord) -> anyhow::Result<()> {
    let services: Vec<SwarmService> = engine.get("/services?status=true").await?;
    for (wanted, _) in record
        .origin
        .services
        .iter()
        .filter(|(_, saved)| saved.was_running)
    {
        let service = services.iter().find(|service| service.spec.name == *wanted);
        let counts = service
            .and_then(|service| service.service_status.as_ref())
            .with_context(|| {
                format!("Swarm does not report the tasks of {wanted}: see `docker service ls`")
            })?;
        let (running, desired) = (counts.running_tasks, counts.desired_tasks.max(1));
        if running < desired {
            let tasks = tasks_of(engine, wanted).await?;
            let newest = tasks
                .iter()
                .filter(|task| task.status.state != SwarmTaskState::Running)
                .max_by_key(|task| (task.status.err.is_some(), task.created_at));
            let state = newest.map_or_else(|| "new".to_owned(), SwarmTask::describe);
            bail!(
                "{wanted} runs {running} of {desired} tasks ({state}): see `docker service ps --no-trunc {wanted}`"
            );
        }
    }
    Ok(())
}

/// Notes in the Swarm that the group may be running nowhere.
pub(crate) async fn mark_unfinished(engine: &Engine, record: &MoveRecord) -> anyhow::Result<()> {
    let name = format!("{MARKER_PREFIX}{}", record.id);
    if !record.is_project()
        && engine
            .find::<SwarmContent>(&format!("/configs/{name}"))
            .await?
            .is_none()
    {
        engine
            .post(
                "/configs/create",
                &json!({"Name": name, "Data": BASE64.encode(list(record.names()).as_bytes())}),
            )
            .await?;
    }
    Ok(())
}

/// Removes the marker and the holders of a move that has ended.
pub(crate) async fn unmark(engine: &Engine, record: &MoveRecord) -> anyhow::Result<()> {
    holder::release(engine, record).await?;
    match record.is_project() {
        true => Ok(()),
        false => {
            engine
                .delete(&format!("/configs/{MARKER_PREFIX}{}", record.id))
                .await
        }
    }
}

/// Returns a problem for each unfinished move that is not one of `records`.
pub(crate) async fn unfinished_elsewhere(
    engine: &Engine,
    records: &[MoveRecord],
) -> anyhow::Result<Vec<String>> {
    let problem = |config: &SwarmContent| {
        config
            .spec
            .name
            .strip_prefix(MARKER_PREFIX)
            .filter(|id| records.iter().all(|record| record.id != *id))?;
        let names = config
            .spec
            .data
            .as_ref()
            .and_then(|data| BASE64.decode(data.as_bytes()).ok());
        Some(format!(
            "another user or machine has not finished moving {}: continue there, or if its record is lost, deploy from your \
             files and run `docker config rm {}`",
            String::from_utf8_lossy(&names.unwrap_or_else(|| "a group".into())),
            config.spec.name
        ))
    };
    Ok(engine
        .get::<Vec<SwarmContent>>("/configs")
        .await?
        .iter()
        .filter_map(problem)
        .collect())
}
