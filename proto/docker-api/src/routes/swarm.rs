//! The Docker API's `/swarm` routes, translated to gRPC calls: the cluster's settings, join tokens and unlock
//! key. Durations in Docker's JSON are in nanoseconds.

use data_encoding::BASE64;
use http::StatusCode;
use serde_json::{Value, json};
use shoal_proto::id::ClusterId;
use shoal_proto::object::cluster::ClusterSpec;
use shoal_proto::object::operator::OperatorRole;
use shoal_proto::spec::container::LogDriver;
use shoal_proto::wire;
use shoal_proto::wire::autolock_request::Change as AutolockChange;

use super::HIDDEN;
use crate::cluster::{Cluster, from_wire, request_id, rpc};
use crate::json::{StringMap, json_objects};
use crate::request::ApiRequest;
use crate::response::{self, ApiError, ApiResult, Response};
use crate::spec::model::Driver;
use crate::time::{rfc3339, to_ms, to_nanos};

/// The name of every Swarm.
const CLUSTER_NAME: &str = "default";

json_objects! {
    /// In an update, an absent field keeps its value.
    struct SwarmSpec {
        "Name" name: String,
        "Labels" labels: Option<StringMap>,
        "Orchestration" orchestration: Orchestration,
        "Dispatcher" dispatcher: Dispatcher,
        "CAConfig" ca: CaConfig,
        "TaskDefaults" task_defaults: Option<TaskDefaults>,
        "EncryptionConfig" encryption: Option<EncryptionConfig>,
    }

    struct Orchestration {
        "TaskHistoryRetentionLimit" task_history_limit: Option<i64>,
    }

    struct Dispatcher {
        "HeartbeatPeriod" heartbeat_period: u64,
    }

    struct CaConfig {
        "NodeCertExpiry" certificate_lifetime: u64,
        /// Responses omit this counter, so any other value than zero requests a rotation.
        "ForceRotate" force_rotate: u64,
    }

    struct TaskDefaults {
        "LogDriver" log_driver: Option<Driver>,
    }

    struct EncryptionConfig {
        "AutoLockManagers" autolock: Option<bool>,
    }
}

/// Returns the part of `/swarm` that `/info` also contains.
pub(super) fn cluster_info(status: &wire::ClusterStatus) -> ApiResult<Value> {
    let spec: ClusterSpec = from_wire(status.spec.clone())?;
    let log_driver = Driver {
        name: spec.log_driver.name,
        options: spec.log_driver.options,
    };
    let swarm_spec = SwarmSpec {
        name: CLUSTER_NAME.to_owned(),
        labels: Some(StringMap::new()),
        orchestration: Orchestration {
            task_history_limit: Some(spec.task_history_limit.into()),
        },
        dispatcher: Dispatcher {
            heartbeat_period: to_nanos(spec.heartbeat_period_ms),
        },
        ca: CaConfig {
            certificate_lifetime: to_nanos(spec.certificate_lifetime_ms),
            force_rotate: 0,
        },
        task_defaults: Some(TaskDefaults {
            log_driver: (!log_driver.name.is_empty()).then_some(log_driver),
        }),
        encryption: Some(EncryptionConfig {
            autolock: Some(status.autolock),
        }),
    };
    let mut swarm_spec = json!(swarm_spec);
    // Shoal's Raft has no settings, but Ansible requires the object.
    swarm_spec["Raft"] = json!({});
    let ca = status.ca.clone().unwrap_or_default();
    let created_at = status
        .cluster_id
        .parse()
        .ok()
        .map(|id: ClusterId| rfc3339(id.created_at()));
    Ok(json!({
        "ID": status.cluster_id,
        "Version": {"Index": status.version},
        "CreatedAt": created_at,
        "Spec": swarm_spec,
        "TLSInfo": tls_info(&ca),
        "RootRotationInProgress": !ca.rotation.is_empty(),
        "DefaultAddrPool": spec.address_pools.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "SubnetSize": spec.address_pool_prefix,
    }))
}

/// Returns the trusted roots, and the identity of the one that signs certificates.
pub(super) fn tls_info(ca: &wire::CaStatus) -> Value {
    let mut info = json!({"TrustRoot": ca.roots});
    if let Ok((_, pem)) = x509_parser::pem::parse_x509_pem(ca.roots.as_bytes())
        && let Ok(root) = pem.parse_x509()
    {
        info["CertIssuerSubject"] = BASE64.encode(root.subject().as_raw()).into();
        info["CertIssuerPublicKey"] = BASE64.encode(root.public_key().raw).into();
    }
    info
}

/// Returns the cluster's settings. Only an admin gets the join tokens. Other callers get placeholders instead
/// of an error, because clients also call this route just to test for a manager.
pub(super) async fn inspect(cluster: &Cluster) -> ApiResult<Response> {
    let mut swarm = cluster_info(&status(cluster).await?)?;
    swarm["JoinTokens"] = json!({"Worker": HIDDEN, "Manager": HIDDEN});
    if rpc!(cluster, who_am_i, wire::WhoAmIRequest {})?.role == OperatorRole::Admin.to_string() {
        for (key, role) in [("Worker", "worker"), ("Manager", "manager")] {
            swarm["JoinTokens"][key] = rpc!(cluster, get_join_token, token_request(role))?.token.into();
        }
    }
    Ok(response::json(&swarm))
}

pub(super) async fn update(cluster: &Cluster, request: &ApiRequest) -> ApiResult<Response> {
    let requested: SwarmSpec = request.json(&["Raft", "ExternalCAs", "SigningCACert", "SigningCAKey"])?;
    let status = status(cluster).await?;
    request.check_object_version("the cluster", status.version)?;
    let update = wire::UpdateClusterRequest {
        request_id: request_id(),
        spec: Some((&updated_spec(from_wire(status.spec)?, &requested)?).into()),
        version: status.version,
        ..Default::default()
    };
    rpc!(cluster, update_cluster, update)?;

    // Swarm makes the remaining changes in the same transaction. Here each is a request of its own.
    let autolock = requested.encryption.and_then(|config| config.autolock);
    match autolock.filter(|autolock| *autolock != status.autolock) {
        Some(true) => drop(change_autolock(cluster, AutolockChange::On).await?),
        Some(false) => drop(change_autolock(cluster, AutolockChange::Off).await?),
        None if request.query.flag("rotateManagerUnlockKey") => {
            change_autolock(cluster, AutolockChange::Rotate).await?;
        }
        None => {}
    }
    for (flag, role) in [("rotateWorkerToken", "worker"), ("rotateManagerToken", "manager")] {
        if request.query.flag(flag) {
            let rotation = wire::GetJoinTokenRequest {
                rotate: true,
                ..token_request(role)
            };
            rpc!(cluster, get_join_token, rotation)?;
        }
    }
    if requested.ca.force_rotate != 0 {
        rpc!(
            cluster,
            rotate_ca,
            wire::RotateCaRequest {
                request_id: request_id()
            }
        )?;
    }
    Ok(response::empty(StatusCode::OK))
}

/// Applies the fields that are set in `requested` to the cluster's settings.
fn updated_spec(mut spec: ClusterSpec, requested: &SwarmSpec) -> ApiResult<ClusterSpec> {
    let has_labels = requested.labels.as_ref().is_some_and(|labels| !labels.is_empty());
    if has_labels || !["", CLUSTER_NAME].contains(&requested.name.as_str()) {
        return Err(ApiError::bad_request(
            "a Shoal cluster has no name or labels: remove them from the request",
        ));
    }
    if let Some(limit) = requested.orchestration.task_history_limit {
        let problem =
            || format!("invalid task history limit {limit}: Shoal cannot keep an unlimited history");
        spec.task_history_limit = limit.try_into().map_err(|_| ApiError::bad_request(problem()))?;
    }
    if requested.dispatcher.heartbeat_period != 0 {
        spec.heartbeat_period_ms = to_ms(requested.dispatcher.heartbeat_period);
    }
    if requested.ca.certificate_lifetime != 0 {
        spec.certificate_lifetime_ms = to_ms(requested.ca.certificate_lifetime);
    }
    if let Some(driver) = requested
        .task_defaults
        .clone()
        .and_then(|defaults| defaults.log_driver)
    {
        spec.log_driver = LogDriver {
            name: driver.name,
            options: driver.options,
        };
    }
    Ok(spec)
}

pub(super) async fn unlock_key(cluster: &Cluster) -> ApiResult<Response> {
    let key = change_autolock(cluster, AutolockChange::None).await?;
    Ok(response::json(&json!({"UnlockKey": key})))
}

/// Returns the error for `POST /swarm/ACTION` if that would put the Engine into Swarm mode, or take it out.
pub fn refuse_membership_change(action: &str) -> Option<ApiError> {
    let commands = match action {
        "init" => "`shoal-manager init`",
        "join" => "`shoal-agent join` or `shoal-manager join`",
        "leave" => "`shoal-agent leave` or `shoal-manager leave`",
        "unlock" => "`shoal-manager unlock`",
        _ => return None,
    };
    Some(ApiError::unavailable(format!(
        "this socket belongs to a Shoal cluster, so `docker swarm {action}` does not apply: use {commands}"
    )))
}

async fn status(cluster: &Cluster) -> ApiResult<wire::ClusterStatus> {
    rpc!(
        cluster,
        get_cluster_status,
        wire::GetClusterStatusRequest {
            stale: false,
            brief: true,
            without_spare: false
        }
    )
}

fn token_request(role: &str) -> wire::GetJoinTokenRequest {
    wire::GetJoinTokenRequest {
        request_id: request_id(),
        role: role.to_owned(),
        ..wire::GetJoinTokenRequest::default()
    }
}

/// Returns the unlock key after the change.
async fn change_autolock(cluster: &Cluster, change: AutolockChange) -> ApiResult<String> {
    let request = wire::AutolockRequest {
        request_id: request_id(),
        change: change.into(),
    };
    Ok(rpc!(cluster, autolock, request)?.key)
}
