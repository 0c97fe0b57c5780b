//! Cluster handlers: status, spec updates, purge and join tokens.

pub(super) mod backup;
pub(super) mod keys;
pub(super) mod resume;
mod spare_capacity;
pub(super) mod upgrade;

use std::sync::Arc;
use std::time::Duration;

use shoal_core::allocator::{overlay, warn};
use shoal_core::controllers::encryption;
use shoal_core::dispatcher::liveness::HeartbeatPolicy;
use shoal_core::ops::{network, operator};
use shoal_core::state::predicates::is_running;
use shoal_core::state::{State, Transaction};
use shoal_core::status::{ClusterHealth, Quorum};
use shoal_identity::{Caller, JoinToken, Role};
use shoal_proto::limits::ONE_USE_TOKEN_MS;
use shoal_proto::net::overlay::ENCRYPTED_PREFIX_MAX;
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::cluster::{Cluster, ClusterSpec, Recovery};
use shoal_proto::object::node::NodeState;
use shoal_proto::object::port_set::PortSet;
use shoal_proto::object::service::HostPort;
use shoal_proto::wire::{self, InvalidField};
use tonic::{Request, Response, Status};

use super::firewall::Screening;
use crate::api::read::{ReadView, authority, require_cluster};
use crate::api::redact::Redactor;
use crate::api::write::{check_version, client_level, keep_newer_fields, split_request};
use crate::api::{Api, managers};
use crate::ca::{
    NODE_LIMIT_REMEDY, add_one_use_token, reusable_token, rotate_token, rotation, token_for_request,
    token_record,
};
use crate::clock::system_now;
use crate::commit::{WriteContext, WriteOutcome};
use crate::dispatcher::duplicate_warnings;
use crate::names::node_name;
use crate::rpc::error::from_rejection;
use crate::rpc::{RpcResult, parse_field};

/// Maximum number of problems in a status response.
const PROBLEMS_MAX: usize = 100;
/// A manager that is more than this many log entries behind is reported as lagging.
const LAG_ENTRIES_MAX: u64 = 5_000;
/// The share of the node limit from which the status warns about it.
const NODE_LIMIT_WARNING_PERCENT: usize = 90;

/// Handles `GetClusterStatus`. A `brief` request skips the expensive parts: the health evaluation, the spare
/// capacity check and the comparison with a restored backup.
pub(super) async fn status(
    api: &Api,
    request: Request<wire::GetClusterStatusRequest>,
) -> RpcResult<wire::ClusterStatus> {
    let redactor = Redactor::for_request(&request)?;
    let request = request.into_inner();
    let view = api.view(request.stale).await?;
    let spare = if request.brief || request.without_spare {
        None
    } else {
        Some(spare_capacity::check(api, &view, request.stale).await?)
    };
    let cluster = require_cluster(&view.state)?;
    let managers = managers::rows(api, &view.state);
    let reports = managers::reports(api, &view);
    let (health, problems) = if request.brief {
        (None, Vec::new())
    } else {
        let ClusterHealth { health, problems, .. } = view.status().cluster(&reports);
        (
            Some(health.into()),
            problems.into_iter().take(PROBLEMS_MAX).map(Into::into).collect(),
        )
    };
    let tolerance = Quorum::from_reports(&reports).tolerance();
    let state = &view.state;
    let running = state.tasks().filter(|task| is_running(state, task));
    let ready = state.nodes().filter(|node| view.status().is_ready(node));
    let services = state.services().filter(|service| service.removed_at.is_none());
    let message = wire::ClusterStatus {
        cluster_id: cluster.id.to_string(),
        spec: Some(redactor.cluster_spec(&cluster.spec)),
        level: cluster.level.into(),
        incarnation: cluster.incarnation,
        index: view.index(),
        age_ms: view.age_ms.unwrap_or(0),
        nodes_ready: ready.count() as u64,
        nodes_total: state.node_count() as u64,
        services: services.count() as u64,
        tasks_running: running.count() as u64,
        managers_may_be_lost: tolerance.unwrap_or(0) as u64,
        quorum_lost: tolerance.is_none(),
        heartbeat_period_ms: HeartbeatPolicy::of(state).period_ms,
        health,
        problems,
        warnings: warnings(api, &view, &managers),
        managers,
        answered_by: api.store.node.to_string(),
        version: cluster.meta.version,
        spare,
        paused: resume::status(api, &view.state, !request.brief && !request.stale).await,
        encryption_wait: encryption_wait(api, state).unwrap_or_default(),
        autolock: cluster.autolock.key.is_some(),
        ca: Some(wire::CaStatus {
            roots: cluster.roots_pem(),
            rotation: rotation::progress(&view.state).unwrap_or_default(),
        }),
    };
    Ok(view.respond(message))
}

/// Applies `edit` to the cluster object and writes the result if it changed.
pub(super) async fn modify_cluster(
    api: &Api,
    context: &WriteContext,
    edit: impl Fn(&mut Cluster) -> Result<(), Status> + Send + Sync,
) -> Result<WriteOutcome, Status> {
    let written = api.write(context, |plan| {
        let before = require_cluster(plan.state)?;
        let mut next = before.clone();
        edit(&mut next)?;
        let mut transaction = Transaction::new();
        if next != *before {
            transaction.put(next);
        }
        Ok(transaction)
    });
    written.await
}

/// Returns the warnings that `cluster status` prints.
fn warnings(api: &Api, view: &ReadView, managers: &[wire::ManagerStatus]) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(full) = api.store.raft.disk().borrow().as_ref() {
        let (path, missing) = (full.path.display(), full.missing_bytes);
        warnings.push(format!(
            "the disk of the responding manager is full: {path} needs {missing} more bytes free"
        ));
    }
    let last_index = api.store.raft.metrics().last_index.unwrap_or_default();
    // The problems explain why a reverted manager does not count as reachable.
    let members = api.store.raft.members();
    let is_reverted = |node: &str| {
        members
            .of_node(node)
            .is_some_and(|member| api.store.raft.is_reverted(member.raft_id))
    };
    for manager in managers.iter().filter(|manager| !is_reverted(&manager.node_id)) {
        let name = if manager.hostname.is_empty() {
            &manager.node_id
        } else {
            &manager.hostname
        };
        if !manager.reachable {
            warnings.push(format!("manager {name} at {} is not reachable", manager.addr));
        } else if manager.disk_full {
            warnings.push(format!(
                "the disk of manager {name} at {} is full: it cannot accept new log entries",
                manager.addr
            ));
        } else if last_index.saturating_sub(manager.applied_index) > LAG_ENTRIES_MAX && view.age_ms.is_none()
        {
            warnings.push(format!(
                "manager {name} is lagging by {} log entries",
                last_index - manager.applied_index
            ));
        }
    }
    warnings.extend(even_managers_warning(
        managers.iter().filter(|manager| manager.voter).count(),
    ));
    warnings.extend(api.forwarder.reboot_warning());
    warnings.extend(node_limit_warning(view.state.node_count(), api.max_nodes));
    warnings.extend(warn::warnings(&view.state));
    warnings.extend(
        view.state
            .active_backup_series()
            .filter_map(|series| series.protection_notice()),
    );
    warnings.extend(lag_warnings(api, view));
    warnings.extend(duplicate_warnings(&view.state));
    warnings.extend(network_warnings(&view.state));
    warnings.extend(encryption_wait(api, &view.state));
    warnings.extend(operator::review_reminder(&view.state, api.store.leader.now()));
    warnings.extend(upgrade::restart_reminder(api, &view.state));
    warnings.extend(upgrade::reminder(&view.state, managers));
    if !view.state.is_paused() {
        warnings.extend(stray_task_warnings(api, &view.state));
    }
    warnings
}

fn encryption_wait(api: &Api, state: &State) -> Option<String> {
    encryption::warning(state, api.store.leader.with_seen(|seen, _| seen.clone()).as_ref())
}

fn even_managers_warning(voters: usize) -> Option<String> {
    (voters > 0 && voters.is_multiple_of(2)).then(|| {
        format!(
            "the number of managers is even: {voters} tolerate no more failures than {}, so add or demote a manager",
            voters - 1
        )
    })
}

/// Returns a warning if the cluster is near or at the node limit.
fn node_limit_warning(nodes: usize, limit: usize) -> Option<String> {
    let problem = if nodes >= limit {
        "the cluster has reached its node limit, so no node can join"
    } else if nodes * 100 >= limit * NODE_LIMIT_WARNING_PERCENT {
        "the cluster is near its node limit"
    } else {
        return None;
    };
    Some(format!("{problem} ({nodes} of {limit}): {NODE_LIMIT_REMEDY}"))
}

/// Returns a warning for each ready node whose agent reports a network problem.
fn network_warnings(state: &State) -> impl Iterator<Item = String> {
    let ready = state.nodes().filter(|node| node.status.state == NodeState::Ready);
    ready.filter_map(|node| {
        let problem = node.status.description.as_ref()?.network_problems.first()?;
        Some(format!(
            "tasks on node {} may be unreachable: {problem}; see `shoal network doctor`",
            node.name()
        ))
    })
}

/// Returns a warning for each node that runs tasks whose records were lost in a cluster recovery.
fn stray_task_warnings(api: &Api, state: &State) -> impl Iterator<Item = String> {
    state.nodes().filter_map(|node| {
        let tasks: Vec<_> = api.dispatcher.sessions.strays(node.id).into_values().collect();
        let remedy = "redeploy any missing services, then run `shoal cluster purge` to remove these tasks";
        let name = node.name();
        let tasks = tasks.join(", ");
        (!tasks.is_empty()).then(|| {
            format!("node {name} has tasks that were known only to the lost managers ({tasks}): {remedy}")
        })
    })
}

/// Handles `PurgeCluster`: requests the removal of the tasks whose records were lost in a cluster recovery.
pub(super) async fn purge(api: &Api, request: Request<wire::PurgeClusterRequest>) -> RpcResult<wire::Done> {
    let (caller, request) = split_request(request)?;
    let context = WriteContext::new(&caller, &request.request_id, "cluster purge".to_owned())?;
    let outcome = modify_cluster(api, &context, |cluster| {
        let never_recovered =
            || Status::failed_precondition("this cluster was never recovered: there is nothing to purge");
        *cluster.recovery.as_mut().ok_or_else(never_recovered)? = Recovery::Purged;
        Ok(())
    });
    Ok(Response::new(outcome.await?.to_done()))
}

/// Returns a warning for each node that has made no progress on its assignments for longer than the
/// acknowledgement timeout.
fn lag_warnings(api: &Api, view: &ReadView) -> Vec<String> {
    let ack_timeout = Duration::from_millis(view.state.cluster_spec().ack_timeout_ms);
    let nodes = api.dispatcher.sessions.lagging(ack_timeout).into_iter();
    nodes
        .map(|(id, since)| {
            let name = node_name(&view.state, id);
            let since = since.as_secs();
            format!("node {name} is lagging: no progress on assignments sent {since} s ago")
        })
        .collect()
}

/// Handles `UpdateCluster`: replaces the cluster's settings. Those that an older client does not know keep
/// their stored values.
pub(super) async fn update(api: &Api, request: Request<wire::UpdateClusterRequest>) -> RpcResult<wire::Done> {
    let client_level = client_level(&request);
    let (caller, request) = split_request(request)?;
    let spec = request
        .spec
        .ok_or_else(|| InvalidField::new("spec", "is missing"))?;
    let spec = keep_newer_fields(&api.state().cluster_spec().into(), spec, client_level)?;
    let mut spec = ClusterSpec::try_from(spec).map_err(|error| error.within("spec"))?;
    let serving: PortSet = parse_field("keep_open", &request.keep_open)?;
    let serving = serving.0.into_iter().map(|(protocol, port)| HostPort {
        protocol,
        ..HostPort::tcp(port, port)
    });
    let screening = Screening::query(api, &api.state(), serving.collect(), &[]).await;
    screening.keep_open(&mut spec.firewall_bypass);
    let ingress = Some(&request.ingress_subnet).filter(|subnet| !subnet.is_empty());
    let ingress: Option<Subnet> = ingress
        .map(|subnet| parse_field("ingress_subnet", subnet))
        .transpose()?;
    let mut action = format!(
        "cluster update{}",
        changed_settings(api.state().cluster_spec(), &spec)
    );
    action.extend(ingress.map(|subnet| format!(" ingress_subnet={subnet}")));
    let context = WriteContext::new(&caller, &request.request_id, action)?;
    let outcome = api.write(&context, |plan| {
        let cluster = require_cluster(plan.state)?;
        check_version("the cluster", request.version, cluster.meta.version)?;
        if cluster.spec.overlay_subnet != spec.overlay_subnet {
            overlay::validate_subnet(plan.state, spec.overlay_subnet)
                .map_err(|error| Status::failed_precondition(error.to_string()))?;
            if spec.possible_encryption().is_none() && encryption::has_pairs(plan.state, spec.wanted_encryption()) {
                return Err(Status::failed_precondition(format!(
                    "overlay subnet {} is too small for encryption between the nodes: choose a /{ENCRYPTED_PREFIX_MAX} or larger",
                    spec.overlay_subnet
                )));
            }
        }
        let mut transaction = match ingress {
            Some(subnet) => move_ingress(plan.state, subnet, spec.overlay_subnet)?,
            None => Transaction::new(),
        };
        if cluster.spec != spec {
            let mut cluster = cluster.clone();
            cluster.set_spec(spec.clone());
            transaction.put(cluster);
        }
        Ok(transaction)
    });
    let mut done = outcome.await?.to_done();
    done.warnings.extend(screening.kept_open(&spec.firewall_bypass));
    Ok(Response::new(done))
}

/// Plans the move of the ingress network to `subnet`. `overlay` is the overlay subnet after the same request.
fn move_ingress(state: &State, subnet: Subnet, overlay: Subnet) -> Result<Transaction, Status> {
    if subnet.overlaps(overlay) {
        let reason = format!("overlaps the overlay subnet {overlay}: choose another");
        return Err(InvalidField::new("ingress_subnet", reason).into());
    }
    network::move_ingress(state, subnet).map_err(from_rejection)
}

/// Lists the settings that differ, for the audit log. Each has a leading space.
fn changed_settings(before: &ClusterSpec, after: &ClusterSpec) -> String {
    let (before_json, after_json) = (serde_json::json!(before), serde_json::json!(after));
    let changed = after_json
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(key, value)| before_json[key] != **value);
    let describe = |(key, value): (&String, &serde_json::Value)| match key.as_str() {
        "allowed_host_access" => {
            let (before, after) = (&before.allowed_host_access, &after.allowed_host_access);
            let allowed = after.difference(before).map(|grant| format!(" --allow {grant}"));
            allowed
                .chain(
                    before
                        .difference(after)
                        .map(|grant| format!(" --disallow {grant}")),
                )
                .collect()
        }
        "address_pools" => {
            let pools = after.address_pools.iter().map(ToString::to_string);
            format!(" {key}={}", pools.collect::<Vec<_>>().join(","))
        }
        "overlay_subnet" => format!(" {key}={}", after.overlay_subnet),
        "force_encryption" => format!(" encryption={}", after.encryption_name()),
        "firewall_bypass" => format!(" {key}={}", after.firewall_bypass),
        // Its options may include a token.
        "log_driver" => format!(" {key}={}", after.log_driver.name),
        _ => format!(" {key}={}", value.to_string().replace('"', "").to_lowercase()),
    };
    changed.map(describe).collect()
}

/// Handles `GetJoinToken`: returns the reusable token of a role, rotates it, or creates a one-use token.
pub(super) async fn join_token(
    api: &Api,
    request: Request<wire::GetJoinTokenRequest>,
) -> RpcResult<wire::JoinToken> {
    let (caller, request) = split_request(request)?;
    let role: Role = parse_field("role", &request.role)?;
    if role == Role::Operator {
        return Err(Status::failed_precondition(
            "operators have no shared token: give each its own with `shoal operator add`",
        ));
    }
    if request.one_use_ms > 0 {
        return one_use_token(api, &caller, role, &request).await;
    }
    let disclosure = format!("cluster join-token {role}");
    let state = if request.rotate {
        let action = format!("cluster join-token --rotate {role}");
        let context = WriteContext::new(&caller, &request.request_id, action)?;
        let outcome = modify_cluster(api, &context, |cluster| {
            rotate_token(cluster, role);
            Ok(())
        });
        let outcome = outcome.await?;
        if !outcome.is_recorded {
            // A repeated request id changes nothing, but the response still discloses the token.
            api.auditor.record_access(&caller, &disclosure, "cluster").await;
        }
        outcome.state
    } else {
        let state = api.linearizable_view().await?.state;
        api.auditor.record_access(&caller, &disclosure, "cluster").await;
        state
    };
    let cluster = require_cluster(&state)?;
    let token = reusable_token(&authority(cluster)?, cluster, role);
    Ok(token_response(api, &token))
}

/// Creates a one-use join token. Retrying the request returns the same token.
async fn one_use_token(
    api: &Api,
    caller: &Arc<Caller>,
    role: Role,
    request: &wire::GetJoinTokenRequest,
) -> RpcResult<wire::JoinToken> {
    if request.rotate {
        return Err(InvalidField::new("rotate", "applies only to reusable tokens").into());
    }
    if !ONE_USE_TOKEN_MS.contains(&request.one_use_ms) {
        return Err(InvalidField::new(
            "one_use_ms",
            "a one-use token must be valid for between 1 second and 30 days",
        )
        .into());
    }
    let action = format!("cluster join-token --one-use {role}");
    let context = WriteContext::new(caller, &request.request_id, action)?;
    let outcome = api
        .write(&context, |plan| {
            let mut cluster = require_cluster(plan.state)?.clone();
            let token = token_for_request(&authority(&cluster)?, role, context.request);
            let stored = token_record(&token, None, system_now() + request.one_use_ms);
            add_one_use_token(&mut cluster, stored, system_now())
                .map_err(|error| Status::resource_exhausted(error.to_string()))?;
            let mut transaction = Transaction::new();
            transaction.put(cluster);
            Ok(transaction)
        })
        .await?;
    let cluster = require_cluster(&outcome.state)?;
    Ok(token_response(
        api,
        &token_for_request(&authority(cluster)?, role, context.request),
    ))
}

/// Builds the response with a join token and the addresses of the managers, starting with this one.
pub(super) fn token_response(api: &Api, token: &JoinToken) -> Response<wire::JoinToken> {
    // Clients print the first address, and this manager is known to be up.
    let mut members = api.store.raft.members();
    members
        .voters
        .sort_by_key(|voter| voter.raft_id != api.store.raft.id());
    Response::new(wire::JoinToken {
        token: token.reveal().to_string(),
        managers: members.voters.into_iter().map(|voter| voter.address).collect(),
    })
}
