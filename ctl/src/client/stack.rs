//! RPCs for stacks.

use futures::{Stream, StreamExt as _};
use shoal_proto::stack::{Stack, StackSpec};
use shoal_proto::wire;

use super::rows::{Created, StackRow, created, read, read_some};
use super::service::Rollback;
use super::stack_rows::{ImagePulled, StackDeployed, StackRevisionDetail, deployed, revision_detail};
use super::{Cluster, Credential};
use crate::clock::request_id;

/// Whether a stack change is applied or only planned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extent {
    /// Applies the change.
    Full,
    /// Returns a detailed plan without changing the cluster.
    Plan,
}

/// Options for a stack deploy.
#[derive(Clone)]
pub struct DeployOrder {
    /// Whether to remove services that are not in the spec.
    pub prune: bool,
    /// Credentials for the registries of the stack's images.
    pub credentials: Vec<Credential>,
    /// Whether to apply the deploy or only plan it.
    pub extent: Extent,
    /// Precondition: the stack's latest revision must have this number. Zero requires that it has no revision
    /// yet.
    pub if_revision: Option<u64>,
    /// Volumes that must already exist on a node.
    pub external_volumes: Vec<String>,
}

/// Whether a stack's services are stopped or started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// Scaled to zero, with the replica counts saved.
    Stopped,
    /// Restored to the saved replica counts.
    Started,
}

impl Cluster {
    /// Deploys a stack atomically.
    ///
    /// # Errors
    /// Fails if the cluster rejects the deploy. The cluster is then unchanged.
    pub async fn deploy_stack(
        &mut self,
        spec: &StackSpec,
        order: DeployOrder,
    ) -> anyhow::Result<StackDeployed> {
        let request = wire::DeployStackRequest {
            request_id: request_id(),
            spec: Some(spec.into()),
            prune: order.prune,
            credentials: order.credentials.into_iter().map(Into::into).collect(),
            dry_run: order.extent == Extent::Plan,
            if_revision: order.if_revision,
            external_volumes: order.external_volumes,
        };
        deployed(self.call(request, async |c, r| c.deploy_stack(r).await).await?)
    }

    /// Rolls a stack back to an earlier revision.
    ///
    /// # Errors
    /// Fails if the revision does not exist or cannot be restored. The cluster is then unchanged.
    pub async fn rollback_stack(
        &mut self,
        wanted: &str,
        back: Rollback,
        extent: Extent,
    ) -> anyhow::Result<StackDeployed> {
        let request = wire::RollbackStackRequest {
            request_id: request_id(),
            r#ref: wanted.to_owned(),
            to_revision: back.to_revision,
            settings: back.settings,
            dry_run: extent == Extent::Plan,
        };
        deployed(self.call(request, async |c, r| c.rollback_stack(r).await).await?)
    }

    /// Replaces the tasks of a stack's services without changing their specs. An empty `services` selects
    /// all.
    ///
    /// # Errors
    /// Fails if the stack or a service does not exist.
    pub async fn restart_stack(
        &mut self,
        wanted: &str,
        services: Vec<String>,
    ) -> anyhow::Result<StackDeployed> {
        let request = wire::RestartStackRequest {
            request_id: request_id(),
            r#ref: wanted.to_owned(),
            services,
        };
        deployed(self.call(request, async |c, r| c.restart_stack(r).await).await?)
    }

    /// Stops or starts a stack's services. An empty `services` selects all.
    ///
    /// # Errors
    /// Fails if the stack or a service does not exist.
    pub async fn stop_stack(
        &mut self,
        wanted: &str,
        services: Vec<String>,
        presence: Presence,
    ) -> anyhow::Result<StackDeployed> {
        let request = wire::StopStackRequest {
            request_id: request_id(),
            r#ref: wanted.to_owned(),
            services,
            start: presence == Presence::Started,
        };
        deployed(self.call(request, async |c, r| c.stop_stack(r).await).await?)
    }

    /// Pulls the images of `spec`, or of the deployed stack without one, onto the nodes. Streams one result
    /// per node and image.
    ///
    /// # Errors
    /// Fails if the stack does not exist or no node can run it.
    pub async fn pull_stack(
        &mut self,
        wanted: &str,
        spec: Option<&StackSpec>,
        credentials: Vec<Credential>,
    ) -> anyhow::Result<impl Stream<Item = anyhow::Result<ImagePulled>> + use<>> {
        let request = wire::PullStackRequest {
            r#ref: wanted.to_owned(),
            spec: spec.map(Into::into),
            credentials: credentials.into_iter().map(Into::into).collect(),
            request_id: request_id(),
        };
        let pulled = self.call(request, async |c, r| c.pull_stack(r).await).await?;
        Ok(pulled.map(|pulled| {
            let pulled = pulled.map_err(|status| super::explain(&status))?;
            Ok(ImagePulled {
                node: pulled.node_name,
                image: pulled.image,
                error: pulled.error,
                total: pulled.total,
            })
        }))
    }

    /// Returns a stack revision with its service specs. Zero selects the latest.
    ///
    /// # Errors
    /// Fails if the stack or revision does not exist.
    pub async fn stack_revision(&mut self, wanted: &str, number: u64) -> anyhow::Result<StackRevisionDetail> {
        let request = wire::GetStackRevisionRequest {
            r#ref: wanted.to_owned(),
            stale: self.freshness.is_stale(),
            revision: number,
        };
        let answer = self.call(request, async |c, r| c.get_stack_revision(r).await);
        revision_detail(answer.await?)
    }

    /// Lists stacks.
    ///
    /// # Errors
    /// Fails if a filter is unknown or no manager responds.
    pub async fn stacks(&mut self, filters: Vec<String>) -> anyhow::Result<Vec<StackRow>> {
        let request = wire::ListRequest {
            filters,
            stale: self.freshness.is_stale(),
        };
        let answer = self.call(request, async |c, r| c.list_stacks(r).await).await?;
        let row = |r: wire::StackRow| {
            Ok(StackRow {
                stack: read_some(r.stack, "stack")?,
                services: r.services,
                health: r.health.unwrap_or_default().into(),
            })
        };
        answer.stacks.into_iter().map(row).collect()
    }

    /// Looks up a stack.
    ///
    /// # Errors
    /// Fails if the stack does not exist.
    pub async fn stack(&mut self, wanted: &str) -> anyhow::Result<Stack> {
        let request = wire::GetRequest {
            r#ref: wanted.to_owned(),
            stale: self.freshness.is_stale(),
        };
        read(self.call(request, async |c, r| c.get_stack(r).await).await?)
    }

    /// Removes a stack with its services, networks, secrets and configs. Volumes are kept.
    ///
    /// # Errors
    /// Fails if the stack does not exist.
    pub async fn remove_stack(&mut self, wanted: &str) -> anyhow::Result<Created> {
        let request = wire::RemoveRequest {
            request_id: request_id(),
            r#ref: wanted.to_owned(),
        };
        let done = self.call(request, async |c, r| c.remove_stack(r).await).await?;
        Ok(created(wanted.to_owned(), done.index, done.warnings))
    }
}
