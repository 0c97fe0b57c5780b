//! Implements the generated `Control` trait. Each method delegates to the handler in its resource's module.

use shoal_proto::id::{ConfigId, SecretId};
use shoal_proto::wire;
use shoal_proto::wire::control_server::Control;
use tonic::{Request, Streaming};

use super::cluster::{backup, keys, resume, upgrade};
use super::image::send;
use super::network::diagnosis;
use super::node::remove;
use super::stack::{pull, revision};
use super::task::usage;
use super::volume::{relocate, transfer};
use super::{
    ControlService, ResponseStream, RpcResult, cluster, config, content, network, node, rebalance, registry,
    secret, service, simulate, stack, task, volume, why,
};
use crate::api::{blob, exec, logs, watch};

#[tonic::async_trait]
impl Control for ControlService {
    type ReadServiceLogsStream = ResponseStream<wire::LogLine>;
    type ExecStream = ResponseStream<wire::ExecDown>;
    type BackupVolumeStream = ResponseStream<wire::VolumePiece>;
    type BackupClusterStream = ResponseStream<wire::BackupChunk>;
    type ListTaskPagesStream = ResponseStream<wire::ListTasksResponse>;
    type WatchStream = ResponseStream<wire::WatchEvent>;
    type PullStackStream = ResponseStream<wire::ImagePulled>;

    async fn get_cluster_status(
        &self,
        request: Request<wire::GetClusterStatusRequest>,
    ) -> RpcResult<wire::ClusterStatus> {
        cluster::status(&self.0, request).await
    }

    async fn update_cluster(&self, request: Request<wire::UpdateClusterRequest>) -> RpcResult<wire::Done> {
        cluster::update(&self.0, request).await
    }

    async fn get_join_token(
        &self,
        request: Request<wire::GetJoinTokenRequest>,
    ) -> RpcResult<wire::JoinToken> {
        cluster::join_token(&self.0, request).await
    }

    async fn autolock(&self, request: Request<wire::AutolockRequest>) -> RpcResult<wire::UnlockKey> {
        keys::autolock(&self.0, request).await
    }

    async fn rotate_ca(&self, request: Request<wire::RotateCaRequest>) -> RpcResult<wire::Done> {
        keys::rotate_ca(&self.0, request).await
    }

    async fn purge_cluster(&self, request: Request<wire::PurgeClusterRequest>) -> RpcResult<wire::Done> {
        cluster::purge(&self.0, request).await
    }

    async fn finish_upgrade(&self, request: Request<wire::FinishUpgradeRequest>) -> RpcResult<wire::Done> {
        upgrade::finish(&self.0, request).await
    }

    async fn backup_cluster(
        &self,
        request: Request<wire::BackupClusterRequest>,
    ) -> RpcResult<Self::BackupClusterStream> {
        backup::stream(&self.0, request).await
    }

    async fn resume_scheduling(
        &self,
        request: Request<wire::ResumeSchedulingRequest>,
    ) -> RpcResult<wire::Done> {
        resume::resume(&self.0, request).await
    }

    async fn move_volumes(
        &self,
        request: Request<wire::MoveVolumesRequest>,
    ) -> RpcResult<wire::MoveVolumesResponse> {
        relocate::handle(&self.0, request).await
    }

    async fn list_nodes(&self, request: Request<wire::ListRequest>) -> RpcResult<wire::ListNodesResponse> {
        node::list(&self.0, request).await
    }

    async fn get_node(&self, request: Request<wire::GetRequest>) -> RpcResult<wire::Node> {
        node::get(&self.0, request).await
    }

    async fn diagnose_network(
        &self,
        request: Request<wire::DiagnoseNetworkRequest>,
    ) -> RpcResult<wire::NetworkDiagnosis> {
        diagnosis::diagnose(&self.0, request).await
    }

    async fn update_node(&self, request: Request<wire::UpdateNodeRequest>) -> RpcResult<wire::Done> {
        node::update(&self.0, request).await
    }

    async fn remove_node(&self, request: Request<wire::RemoveNodeRequest>) -> RpcResult<wire::Done> {
        remove::remove(&self.0, request).await
    }

    async fn list_services(
        &self,
        request: Request<wire::ListRequest>,
    ) -> RpcResult<wire::ListServicesResponse> {
        service::list(&self.0, request).await
    }

    async fn get_service(&self, request: Request<wire::GetRequest>) -> RpcResult<wire::ServiceDetail> {
        service::get(&self.0, request).await
    }

    async fn create_service(
        &self,
        request: Request<wire::CreateServiceRequest>,
    ) -> RpcResult<wire::ServiceWritten> {
        service::create(&self.0, request).await
    }

    async fn update_service(
        &self,
        request: Request<wire::UpdateServiceRequest>,
    ) -> RpcResult<wire::ServiceWritten> {
        service::update(&self.0, request).await
    }

    async fn scale_services(&self, request: Request<wire::ScaleServicesRequest>) -> RpcResult<wire::Done> {
        service::scale(&self.0, request).await
    }

    async fn rollback_service(
        &self,
        request: Request<wire::RollbackServiceRequest>,
    ) -> RpcResult<wire::ServiceWritten> {
        service::rollback(&self.0, request).await
    }

    async fn steer_service(
        &self,
        request: Request<wire::SteerServiceRequest>,
    ) -> RpcResult<wire::ServiceWritten> {
        service::steer(&self.0, request).await
    }

    async fn remove_service(&self, request: Request<wire::RemoveRequest>) -> RpcResult<wire::Done> {
        service::remove(&self.0, request).await
    }

    async fn list_revisions(
        &self,
        request: Request<wire::GetRequest>,
    ) -> RpcResult<wire::ListRevisionsResponse> {
        service::revisions(&self.0, request).await
    }

    async fn list_task_pages(
        &self,
        request: Request<wire::ListTasksRequest>,
    ) -> RpcResult<Self::ListTaskPagesStream> {
        task::list_pages(&self.0, request).await
    }

    async fn list_tasks(
        &self,
        request: Request<wire::ListTasksRequest>,
    ) -> RpcResult<wire::ListTasksResponse> {
        task::list(&self.0, request).await
    }

    async fn get_task(&self, request: Request<wire::GetRequest>) -> RpcResult<wire::TaskDetail> {
        task::get(&self.0, request).await
    }

    async fn read_service_logs(
        &self,
        request: Request<wire::ReadServiceLogsRequest>,
    ) -> RpcResult<Self::ReadServiceLogsStream> {
        logs::read(&self.0, request).await
    }

    async fn exec(&self, request: Request<Streaming<wire::ExecUp>>) -> RpcResult<Self::ExecStream> {
        exec::exec(&self.0, request).await
    }

    async fn measure_tasks(
        &self,
        request: Request<wire::MeasureTasksRequest>,
    ) -> RpcResult<wire::TasksMeasured> {
        usage::measure(&self.0, request).await
    }

    async fn upload_blob(
        &self,
        request: Request<Streaming<wire::BlobChunk>>,
    ) -> RpcResult<wire::BlobUploaded> {
        blob::upload(&self.0, request).await
    }

    async fn list_secrets(
        &self,
        request: Request<wire::ListRequest>,
    ) -> RpcResult<wire::ListSecretsResponse> {
        secret::list(&self.0, request).await
    }

    async fn get_secret(&self, request: Request<wire::GetRequest>) -> RpcResult<wire::Secret> {
        secret::get(&self.0, request).await
    }

    async fn create_secret(&self, request: Request<wire::CreateContentRequest>) -> RpcResult<wire::Created> {
        content::create::<SecretId>(&self.0, request).await
    }

    async fn remove_secret(&self, request: Request<wire::RemoveRequest>) -> RpcResult<wire::Done> {
        content::remove::<SecretId>(&self.0, request).await
    }

    async fn list_configs(
        &self,
        request: Request<wire::ListRequest>,
    ) -> RpcResult<wire::ListConfigsResponse> {
        config::list(&self.0, request).await
    }

    async fn get_config(&self, request: Request<wire::GetRequest>) -> RpcResult<wire::ConfigDetail> {
        config::get(&self.0, request).await
    }

    async fn create_config(&self, request: Request<wire::CreateContentRequest>) -> RpcResult<wire::Created> {
        content::create::<ConfigId>(&self.0, request).await
    }

    async fn remove_config(&self, request: Request<wire::RemoveRequest>) -> RpcResult<wire::Done> {
        content::remove::<ConfigId>(&self.0, request).await
    }

    async fn list_networks(
        &self,
        request: Request<wire::ListRequest>,
    ) -> RpcResult<wire::ListNetworksResponse> {
        network::list(&self.0, request).await
    }

    async fn get_network(&self, request: Request<wire::GetRequest>) -> RpcResult<wire::Network> {
        network::get(&self.0, request).await
    }

    async fn create_network(&self, request: Request<wire::CreateNetworkRequest>) -> RpcResult<wire::Created> {
        network::create(&self.0, request).await
    }

    async fn remove_network(&self, request: Request<wire::RemoveRequest>) -> RpcResult<wire::Done> {
        network::remove(&self.0, request).await
    }

    async fn list_volumes(
        &self,
        request: Request<wire::ListVolumesRequest>,
    ) -> RpcResult<wire::ListVolumesResponse> {
        volume::list(&self.0, request).await
    }

    async fn remove_volume(&self, request: Request<wire::RemoveVolumeRequest>) -> RpcResult<wire::Done> {
        volume::remove(&self.0, request).await
    }

    async fn backup_volume(
        &self,
        request: Request<wire::BackupVolumeRequest>,
    ) -> RpcResult<Self::BackupVolumeStream> {
        transfer::backup(&self.0, request).await
    }

    async fn restore_volume(
        &self,
        request: Request<Streaming<wire::RestoreVolumeUp>>,
    ) -> RpcResult<wire::Done> {
        transfer::restore(&self.0, request).await
    }

    async fn list_registries(
        &self,
        request: Request<wire::ListRequest>,
    ) -> RpcResult<wire::ListRegistriesResponse> {
        registry::list(&self.0, request).await
    }

    async fn login_registry(&self, request: Request<wire::LoginRegistryRequest>) -> RpcResult<wire::Done> {
        registry::login(&self.0, request).await
    }

    async fn logout_registry(&self, request: Request<wire::RemoveRequest>) -> RpcResult<wire::Done> {
        registry::logout(&self.0, request).await
    }

    async fn deploy_stack(
        &self,
        request: Request<wire::DeployStackRequest>,
    ) -> RpcResult<wire::StackDeployed> {
        stack::deploy(&self.0, request).await
    }

    async fn list_stacks(&self, request: Request<wire::ListRequest>) -> RpcResult<wire::ListStacksResponse> {
        stack::list(&self.0, request).await
    }

    async fn get_stack(&self, request: Request<wire::GetRequest>) -> RpcResult<wire::Stack> {
        stack::get(&self.0, request).await
    }

    async fn get_stack_revision(
        &self,
        request: Request<wire::GetStackRevisionRequest>,
    ) -> RpcResult<wire::StackRevisionDetail> {
        revision::get(&self.0, request).await
    }

    async fn rollback_stack(
        &self,
        request: Request<wire::RollbackStackRequest>,
    ) -> RpcResult<wire::StackDeployed> {
        stack::rollback(&self.0, request).await
    }

    async fn restart_stack(
        &self,
        request: Request<wire::RestartStackRequest>,
    ) -> RpcResult<wire::StackDeployed> {
        stack::restart(&self.0, request).await
    }

    async fn stop_stack(&self, request: Request<wire::StopStackRequest>) -> RpcResult<wire::StackDeployed> {
        stack::stop(&self.0, request).await
    }

    async fn send_image(&self, request: Request<Streaming<wire::SendImageUp>>) -> RpcResult<wire::Done> {
        send::send(&self.0, request).await
    }

    async fn pull_stack(&self, request: Request<wire::PullStackRequest>) -> RpcResult<Self::PullStackStream> {
        pull::pull(&self.0, request).await
    }

    async fn remove_stack(&self, request: Request<wire::RemoveRequest>) -> RpcResult<wire::Done> {
        stack::remove(&self.0, request).await
    }

    async fn inspect_image(
        &self,
        request: Request<wire::InspectImageRequest>,
    ) -> RpcResult<wire::ImageInspection> {
        super::image::inspect(&self.0, request).await
    }

    async fn resolve_image(
        &self,
        request: Request<wire::ResolveImageRequest>,
    ) -> RpcResult<wire::ResolvedImage> {
        registry::resolve_image(&self.0, request).await
    }

    async fn get_explanation(
        &self,
        request: Request<wire::GetExplanationRequest>,
    ) -> RpcResult<wire::Explanation> {
        why::explain(&self.0, request).await
    }

    async fn simulate(&self, request: Request<wire::SimulateRequest>) -> RpcResult<wire::Simulation> {
        simulate::simulate(&self.0, request).await
    }

    async fn rebalance(&self, request: Request<wire::RebalanceRequest>) -> RpcResult<wire::Rebalanced> {
        rebalance::rebalance(&self.0, request).await
    }

    async fn watch(&self, request: Request<wire::WatchRequest>) -> RpcResult<Self::WatchStream> {
        watch::watch(&self.0, request).await
    }
}
