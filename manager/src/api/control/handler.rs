//! Implements the generated `Control` trait.
//!
//! A table maps each method to the handler in its resource's module.

use shoal_proto::id::{ConfigId, SecretId};
use shoal_proto::wire;
use shoal_proto::wire::control_server::Control;
use tonic::{Request, Streaming};

use super::cluster::{keys, resume, upgrade};
use super::image::send;
use super::network::diagnosis;
use super::node::remove;
use super::stack::{pull, revision};
use super::task::usage;
use super::volume::{relocate, transfer};
use super::{
    ControlService, access_log, audit, backup, backup_target, certificate, cluster, config, content, docker,
    image, ingress, job, network, node, notifier, operator, rebalance, registry, release, secret, service,
    simulate, stack, task, volume, why,
};
use crate::api::{blob, exec, logs, task_stream, watch, write};
use crate::rpc::{ResponseStream, RpcResult};

/// Implements `Control` from rows of the form `method(Request) -> Response = handler;`.
macro_rules! routes {
    ($($method:ident($request:ty) -> $response:ty = $handler:path;)*) => {
        #[tonic::async_trait]
        impl Control for ControlService {
            type ReadServiceLogsStream = ResponseStream<wire::LogLine>;
            type ExecStream = ResponseStream<wire::ExecDown>;
            type OpenTaskStreamStream = ResponseStream<wire::TaskStreamDown>;
            type BackupVolumeStream = ResponseStream<wire::VolumePiece>;
            type BackupClusterStream = ResponseStream<wire::BackupChunk>;
            type ListTaskPagesStream = ResponseStream<wire::ListTasksResponse>;
            type ListDockerServicesStream = ResponseStream<wire::DockerPage>;
            type ListDockerTasksStream = ResponseStream<wire::DockerPage>;
            type WatchStream = ResponseStream<wire::WatchEvent>;
            type PullStackStream = ResponseStream<wire::ImagePulled>;

            $(async fn $method(&self, request: Request<$request>) -> RpcResult<$response> {
                write::check_client(&self.0, &request)?;
                $handler(&self.0, request).await
            })*
        }
    };
}

routes! {
    get_cluster_status(wire::GetClusterStatusRequest) -> wire::ClusterStatus = cluster::status;
    update_cluster(wire::UpdateClusterRequest) -> wire::Done = cluster::update;
    get_join_token(wire::GetJoinTokenRequest) -> wire::JoinToken = cluster::join_token;
    autolock(wire::AutolockRequest) -> wire::UnlockKey = keys::autolock;
    rotate_ca(wire::RotateCaRequest) -> wire::Done = keys::rotate_ca;
    purge_cluster(wire::PurgeClusterRequest) -> wire::Done = cluster::purge;
    finish_upgrade(wire::FinishUpgradeRequest) -> wire::Done = upgrade::finish;
    backup_cluster(wire::BackupClusterRequest) -> Self::BackupClusterStream = cluster::backup::stream;
    resume_scheduling(wire::ResumeSchedulingRequest) -> wire::Done = resume::resume;
    move_volumes(wire::MoveVolumesRequest) -> wire::MoveVolumesResponse = relocate::handle;
    use_volumes(wire::UseVolumesRequest) -> wire::UseVolumesResponse = volume::choice::handle;
    list_operators(wire::ListRequest) -> wire::ListOperatorsResponse = operator::list;
    add_operator(wire::AddOperatorRequest) -> wire::JoinToken = operator::add;
    update_operator(wire::UpdateOperatorRequest) -> wire::Done = operator::update;
    replace_operator_token(wire::ReplaceOperatorTokenRequest) -> wire::JoinToken = operator::replace_token;
    revoke_operator(wire::RemoveRequest) -> wire::Done = operator::revoke;
    who_am_i(wire::WhoAmIRequest) -> wire::Operator = operator::who_am_i;
    list_audit_records(wire::ListAuditRecordsRequest) -> wire::ListAuditRecordsResponse = audit::list;
    list_nodes(wire::ListRequest) -> wire::ListNodesResponse = node::list;
    get_node(wire::GetRequest) -> wire::Node = node::get;
    diagnose_network(wire::DiagnoseNetworkRequest) -> wire::NetworkDiagnosis = diagnosis::diagnose;
    update_node(wire::UpdateNodeRequest) -> wire::Done = node::update;
    remove_node(wire::RemoveNodeRequest) -> wire::Done = remove::remove;
    list_services(wire::ListRequest) -> wire::ListServicesResponse = service::list;
    list_docker_services(wire::ListDockerServicesRequest) -> Self::ListDockerServicesStream = docker::list_services;
    get_service(wire::GetRequest) -> wire::ServiceDetail = service::get;
    create_service(wire::CreateServiceRequest) -> wire::ServiceWritten = service::create;
    update_service(wire::UpdateServiceRequest) -> wire::ServiceWritten = service::update;
    scale_services(wire::ScaleServicesRequest) -> wire::Done = service::scale;
    rollback_service(wire::RollbackServiceRequest) -> wire::ServiceWritten = service::rollback;
    steer_job(wire::SteerJobRequest) -> wire::JobSteered = job::steer;
    steer_service(wire::SteerServiceRequest) -> wire::ServiceWritten = service::control_rollout;
    control_service_release(wire::ControlReleaseRequest) -> wire::ControlReleaseResponse = release::control_service;
    control_stack_release(wire::ControlReleaseRequest) -> wire::ControlReleaseResponse = release::control_stack;
    remove_service(wire::RemoveRequest) -> wire::Done = service::remove;
    list_revisions(wire::GetRequest) -> wire::ListRevisionsResponse = service::revisions;
    list_task_pages(wire::ListTasksRequest) -> Self::ListTaskPagesStream = task::list_pages;
    list_docker_tasks(wire::ListDockerTasksRequest) -> Self::ListDockerTasksStream = docker::list_tasks;
    list_tasks(wire::ListTasksRequest) -> wire::ListTasksResponse = task::list;
    get_task(wire::GetRequest) -> wire::TaskDetail = task::get;
    read_service_logs(wire::ReadServiceLogsRequest) -> Self::ReadServiceLogsStream = logs::read;
    exec(Streaming<wire::ExecUp>) -> Self::ExecStream = exec::exec;
    open_task_stream(Streaming<wire::TaskStreamUp>) -> Self::OpenTaskStreamStream = task_stream::open;
    get_health_log(wire::GetRequest) -> wire::HealthLog = usage::health_log;
    get_host_usage(wire::GetRequest) -> wire::HostUsage = usage::host;
    measure_tasks(wire::MeasureTasksRequest) -> wire::TasksMeasured = usage::measure;
    upload_blob(Streaming<wire::BlobChunk>) -> wire::BlobUploaded = blob::upload;
    list_secrets(wire::ListRequest) -> wire::ListSecretsResponse = secret::list;
    get_secret(wire::GetRequest) -> wire::Secret = secret::get;
    create_secret(wire::CreateContentRequest) -> wire::Created = content::create::<SecretId>;
    relabel_secret(wire::RelabelRequest) -> wire::Done = content::relabel::<SecretId>;
    remove_secret(wire::RemoveRequest) -> wire::Done = content::remove::<SecretId>;
    list_configs(wire::ListRequest) -> wire::ListConfigsResponse = config::list;
    get_config(wire::GetRequest) -> wire::ConfigDetail = config::get;
    create_config(wire::CreateContentRequest) -> wire::Created = content::create::<ConfigId>;
    relabel_config(wire::RelabelRequest) -> wire::Done = content::relabel::<ConfigId>;
    remove_config(wire::RemoveRequest) -> wire::Done = content::remove::<ConfigId>;
    list_networks(wire::ListRequest) -> wire::ListNetworksResponse = network::list;
    attach_node(wire::AttachNodeRequest) -> wire::Network = docker::attach_node;
    get_network(wire::GetRequest) -> wire::Network = network::get;
    create_network(wire::CreateNetworkRequest) -> wire::Created = network::create;
    remove_network(wire::RemoveRequest) -> wire::Done = network::remove;
    list_volumes(wire::ListVolumesRequest) -> wire::ListVolumesResponse = volume::list;
    remove_volume(wire::RemoveVolumeRequest) -> wire::Done = volume::remove;
    backup_volume(wire::BackupVolumeRequest) -> Self::BackupVolumeStream = transfer::backup;
    restore_volume(Streaming<wire::RestoreVolumeUp>) -> wire::Done = transfer::restore;
    list_registries(wire::ListRequest) -> wire::ListRegistriesResponse = registry::list;
    login_registry(wire::LoginRegistryRequest) -> wire::Done = registry::login;
    logout_registry(wire::RemoveRequest) -> wire::Done = registry::logout;
    get_ingress(wire::GetIngressRequest) -> wire::IngressStatus = ingress::get;
    update_ingress(wire::UpdateIngressRequest) -> wire::Done = ingress::update;
    read_access_log(wire::ReadAccessLogRequest) -> wire::AccessLog = access_log::read;
    list_routes(wire::ListRequest) -> wire::ListRoutesResponse = ingress::list_routes;
    list_certificates(wire::ListRequest) -> wire::ListCertificatesResponse = certificate::list;
    add_certificate(wire::AddCertificateRequest) -> wire::CertificateAdded = certificate::add;
    order_certificate(wire::OrderCertificateRequest) -> wire::Done = certificate::order;
    remove_certificate(wire::RemoveRequest) -> wire::Done = certificate::remove;
    list_backup_targets(wire::ListRequest) -> wire::ListBackupTargetsResponse = backup_target::list;
    put_backup_target(wire::PutBackupTargetRequest) -> wire::Done = backup_target::put;
    remove_backup_target(wire::RemoveRequest) -> wire::Done = backup_target::remove;
    list_backup_series(wire::ListRequest) -> wire::ListBackupSeriesResponse = backup::list_series;
    start_backup(wire::StartBackupRequest) -> wire::BackupStarted = backup::start;
    accept_backups(wire::AcceptBackupsRequest) -> wire::BackupsAccepted = backup::accept;
    list_backups(wire::ListBackupsRequest) -> wire::ListBackupsResponse = backup::list;
    get_backup_url(wire::GetBackupUrlRequest) -> wire::BackupUrl = backup::url;
    list_notifiers(wire::ListRequest) -> wire::ListNotifiersResponse = notifier::list;
    add_notifier(wire::AddNotifierRequest) -> wire::NotifierAdded = notifier::add;
    test_notifier(wire::TestNotifierRequest) -> wire::Done = notifier::test;
    remove_notifier(wire::RemoveRequest) -> wire::Done = notifier::remove;
    deploy_stack(wire::DeployStackRequest) -> wire::StackDeployed = stack::deploy;
    list_stacks(wire::ListRequest) -> wire::ListStacksResponse = stack::list;
    get_stack(wire::GetRequest) -> wire::Stack = stack::get;
    get_stack_revision(wire::GetStackRevisionRequest) -> wire::StackRevisionDetail = revision::get;
    rollback_stack(wire::RollbackStackRequest) -> wire::StackDeployed = stack::rollback;
    restart_stack(wire::RestartStackRequest) -> wire::StackDeployed = stack::restart;
    stop_stack(wire::StopStackRequest) -> wire::StackDeployed = stack::stop;
    send_image(Streaming<wire::SendImageUp>) -> wire::Done = send::send;
    pull_stack(wire::PullStackRequest) -> Self::PullStackStream = pull::pull;
    remove_stack(wire::RemoveRequest) -> wire::Done = stack::remove;
    inspect_image(wire::InspectImageRequest) -> wire::ImageInspection = image::inspect;
    resolve_image(wire::ResolveImageRequest) -> wire::ResolvedImage = registry::resolve_image;
    get_explanation(wire::GetExplanationRequest) -> wire::Explanation = why::explain;
    simulate(wire::SimulateRequest) -> wire::Simulation = simulate::simulate;
    rebalance(wire::RebalanceRequest) -> wire::Rebalanced = rebalance::rebalance;
    watch(wire::WatchRequest) -> Self::WatchStream = watch::watch;
}
