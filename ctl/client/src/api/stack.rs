//! RPCs for stacks.

pub(super) mod types;

use futures::{Stream, StreamExt as _};
use shoal_proto::object::stack::{GitCommit, Stack, StackSpec};
use shoal_proto::{level, wire};

use self::types::{DeployResult, StackRevisionDetail, decode_deploy_result, revision_detail};
use super::service::RollbackOptions;
use super::types::{StackRow, decode, decode_required};
use super::{ClusterClient, RegistryCredential, ServiceRow, check_level};
use crate::clock::request_id;

/// Options for a stack deploy.
#[derive(Clone, Default)]
pub struct DeployOptions {
    /// Whether to remove services that are not in the spec.
    pub prune: bool,
    /// Credentials for the registries of the stack's images.
    pub credentials: Vec<RegistryCredential>,
    /// Whether to return a detailed plan without changing the cluster.
    pub dry_run: bool,
    /// Precondition: the stack's latest revision must have this number. Zero requires that it has no revision
    /// yet.
    pub if_revision: Option<u64>,
    /// Volumes that must already exist on a node.
    pub external_volumes: Vec<String>,
    /// The nodes with the data of new services.
    pub volume_pins: Vec<wire::VolumePin>,
    /// The commit to record in the stack's history. It is left out until the cluster's upgrade is finished.
    pub commit: Option<GitCommit>,
}

/// Whether a stack's services are stopped or started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StackRunState {
    /// Scaled to zero, with the replica counts saved.
    Stopped,
    /// Restored to the saved replica counts.
    Started,
}

impl ClusterClient {
    /// Deploys a stack atomically.
    ///
    /// Fails if the cluster rejects the deploy. The cluster is then unchanged.
    pub async fn deploy_stack(
        &mut self,
        spec: &StackSpec,
        options: DeployOptions,
    ) -> anyhow::Result<DeployResult> {
        let mut spec = spec.clone();
        let cluster_level = self.usable_level().await?;
        spec.limit_to_level(cluster_level);
        let commit = options.commit.filter(|_| cluster_level >= level::FIFTH);
        let request = wire::DeployStackRequest {
            request_id: request_id(),
            spec: Some((&spec).into()),
            prune: options.prune,
            credentials: options.credentials.into_iter().map(Into::into).collect(),
            dry_run: options.dry_run,
            if_revision: options.if_revision,
            external_volumes: options.external_volumes,
            volume_pins: options.volume_pins,
            commit: commit.as_ref().map(wire::GitCommit::from),
        };
        // `call` would fetch the level of an older cluster again.
        check_level(&request, cluster_level.max(level::PREVIOUS))?;
        let response = self.call_with_retries(request, wire::schema::is_write, async |c, r| {
            c.deploy_stack(r).await
        });
        decode_deploy_result(response.await?)
    }

    /// Rolls a stack back to an earlier revision.
    ///
    /// Fails if the revision does not exist or cannot be restored. The cluster is then unchanged.
    pub async fn rollback_stack(
        &mut self,
        name_or_id: &str,
        options: RollbackOptions,
        dry_run: bool,
    ) -> anyhow::Result<DeployResult> {
        let request = wire::RollbackStackRequest {
            request_id: request_id(),
            r#ref: name_or_id.to_owned(),
            to_revision: options.to_revision,
            settings: options.settings,
            run_jobs: options.run_jobs,
            dry_run,
        };
        decode_deploy_result(self.call(request, async |c, r| c.rollback_stack(r).await).await?)
    }

    /// Replaces the tasks of a stack's services without changing their specs. An empty `services` selects
    /// all.
    ///
    /// Fails if the stack or a service does not exist.
    pub async fn restart_stack(
        &mut self,
        name_or_id: &str,
        services: Vec<String>,
    ) -> anyhow::Result<DeployResult> {
        let request = wire::RestartStackRequest {
            request_id: request_id(),
            r#ref: name_or_id.to_owned(),
            services,
        };
        decode_deploy_result(self.call(request, async |c, r| c.restart_stack(r).await).await?)
    }

    /// Stops or starts a stack's services. An empty `services` selects all.
    ///
    /// Fails if the stack or a service does not exist.
    pub async fn set_stack_run_state(
        &mut self,
        name_or_id: &str,
        services: Vec<String>,
        state: StackRunState,
    ) -> anyhow::Result<DeployResult> {
        let request = wire::StopStackRequest {
            request_id: request_id(),
            r#ref: name_or_id.to_owned(),
            services,
            start: state == StackRunState::Started,
        };
        decode_deploy_result(self.call(request, async |c, r| c.stop_stack(r).await).await?)
    }

    /// Pulls the images of `spec`, or of the deployed stack without one, onto the nodes. Streams one result
    /// per node and image.
    ///
    /// Fails if the stack does not exist or no node can run it.
    pub async fn pull_stack(
        &mut self,
        name_or_id: &str,
        spec: Option<&StackSpec>,
        credentials: Vec<RegistryCredential>,
    ) -> anyhow::Result<impl Stream<Item = anyhow::Result<wire::ImagePulled>> + use<>> {
        let request = wire::PullStackRequest {
            r#ref: name_or_id.to_owned(),
            spec: spec.map(Into::into),
            credentials: credentials.into_iter().map(Into::into).collect(),
            request_id: request_id(),
        };
        let pulled = self.call(request, async |c, r| c.pull_stack(r).await).await?;
        Ok(pulled.map(|pulled| pulled.map_err(super::status_to_error)))
    }

    /// Returns a stack revision with its service specs. Zero selects the latest.
    ///
    /// Fails if the stack or revision does not exist.
    pub async fn stack_revision(
        &mut self,
        name_or_id: &str,
        number: u64,
    ) -> anyhow::Result<StackRevisionDetail> {
        let request = wire::GetStackRevisionRequest {
            r#ref: name_or_id.to_owned(),
            stale: self.freshness.is_stale(),
            revision: number,
        };
        let response = self.call(request, async |c, r| c.get_stack_revision(r).await);
        revision_detail(response.await?)
    }

    /// Lists stacks.
    ///
    /// Fails if a filter is unknown or no manager responds.
    pub async fn stacks(&mut self, filters: Vec<String>) -> anyhow::Result<Vec<StackRow>> {
        let request = self.list_request(filters);
        let response = self.call(request, async |c, r| c.list_stacks(r).await).await?;
        let row = |r: wire::StackRow| {
            Ok(StackRow {
                stack: decode_required(r.stack, "stack")?,
                services: r.services,
                drifted_services: r.drifted_services,
                health: r.health.unwrap_or_default().into(),
            })
        };
        response.stacks.into_iter().map(row).collect()
    }

    /// Looks up a stack.
    ///
    /// Fails if the stack does not exist.
    pub async fn stack(&mut self, name_or_id: &str) -> anyhow::Result<Stack> {
        let request = self.get_request(name_or_id);
        decode(self.call(request, async |c, r| c.get_stack(r).await).await?)
    }

    /// Lists a stack's services. The list is empty if no stack has this exact name.
    pub async fn stack_services(&mut self, name: &str) -> anyhow::Result<Vec<ServiceRow>> {
        self.services(vec![format!("stack={name}")]).await
    }

    /// Looks up a stack and its services. With the exact name, that takes one round trip.
    ///
    /// Fails if the stack does not exist.
    pub async fn stack_with_services(
        &mut self,
        name_or_id: &str,
    ) -> anyhow::Result<(Stack, Vec<ServiceRow>)> {
        let (stack, mut services) = self
            .read_both(
                async |c| c.stack(name_or_id).await,
                async |c| c.stack_services(name_or_id).await,
            )
            .await?;
        if stack.name != name_or_id {
            services = self.stack_services(&stack.name).await?;
        }
        Ok((stack, services))
    }

    /// Removes a stack with its services, networks, secrets and configs. Volumes are kept.
    ///
    /// Fails if the stack does not exist.
    pub async fn remove_stack(&mut self, name_or_id: &str) -> anyhow::Result<wire::Done> {
        let request = super::remove_request(name_or_id);
        self.call(request, async |c, r| c.remove_stack(r).await).await
    }
}
