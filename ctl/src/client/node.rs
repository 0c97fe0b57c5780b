//! RPCs for cluster status, cluster settings, join tokens and nodes.

use std::collections::BTreeMap;

use shoal_proto::cluster::ClusterSpec;
use shoal_proto::wire;

use super::Cluster;
use super::rows::{ClusterStatus, Created, JoinToken, NodeRow, created, manager_row, node_row, read_some};
use crate::clock::request_id;

/// Changes to a node. Empty fields leave the current value unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeUpdate {
    /// `active`, `pause` or `drain`.
    pub availability: String,
    /// `worker` or `manager`.
    pub role: String,
    /// Labels to add or update.
    pub labels_add: BTreeMap<String, String>,
    /// Labels to remove.
    pub labels_rm: Vec<String>,
    /// CPU withheld from tasks, in billionths of a core.
    pub reserved_nano_cpus: Option<u64>,
    /// Memory withheld from tasks, in bytes.
    pub reserved_memory_bytes: Option<u64>,
}

/// Selects the join token to return.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenKind {
    /// The current token, which is valid until it is rotated.
    Current,
    /// A new token that replaces the current one.
    Rotated,
    /// A new single-use token.
    OneUse {
        /// The token's lifetime in milliseconds.
        good_ms: u64,
    },
}

impl Cluster {
    /// Returns the status of the cluster and its managers.
    ///
    /// # Errors
    /// Fails if no manager responds.
    pub async fn status(&mut self) -> anyhow::Result<ClusterStatus> {
        let request = wire::GetClusterStatusRequest {
            stale: self.freshness.is_stale(),
            brief: false,
        };
        let answer = self
            .call(request, async |c, r| c.get_cluster_status(r).await)
            .await?;
        Ok(ClusterStatus {
            id: answer.cluster_id,
            spec: read_some(answer.spec, "cluster spec")?,
            version: answer.version,
            managers: answer.managers.into_iter().map(manager_row).collect(),
            index: answer.index,
            age_ms: answer.age_ms,
            nodes: (answer.nodes_ready, answer.nodes_total),
            services: answer.services,
            tasks_running: answer.tasks_running,
            managers_may_be_lost: answer.managers_may_be_lost,
            warnings: answer.warnings,
            spare: answer.spare.map(super::simulate::spare),
            autolock: answer.autolock,
            ca: super::keys::ca_status(answer.ca),
            level: answer.level,
            paused: answer.paused.map(super::rows::paused_restore),
            health: answer.health.map(Into::into),
            problems: answer.problems.into_iter().map(Into::into).collect(),
            quorum_lost: answer.quorum_lost,
        })
    }

    /// Returns the cluster settings.
    ///
    /// # Errors
    /// Fails if no manager responds.
    pub async fn spec(&mut self) -> anyhow::Result<ClusterSpec> {
        read_some(self.brief_status().await?.spec, "cluster spec")
    }

    /// Replaces the cluster settings if the cluster object is still at `version`.
    ///
    /// # Errors
    /// Fails if a setting is out of range or the cluster object has changed.
    pub async fn update_rules(&mut self, spec: &ClusterSpec, version: u64) -> anyhow::Result<()> {
        let request = wire::UpdateClusterRequest {
            request_id: request_id(),
            spec: Some(spec.into()),
            version,
        };
        self.call(request, async |c, r| c.update_cluster(r).await).await?;
        Ok(())
    }

    /// Makes the nodes remove the containers of tasks that were lost from the cluster state in a recovery.
    ///
    /// # Errors
    /// Fails if the cluster was never recovered or no manager responds.
    pub async fn purge(&mut self) -> anyhow::Result<()> {
        let request = wire::PurgeClusterRequest {
            request_id: request_id(),
        };
        self.call(request, async |c, r| c.purge_cluster(r).await)
            .await
            .map(drop)
    }

    /// Returns a join token for `role`.
    ///
    /// # Errors
    /// Fails if the role is invalid, the lifetime is out of range, or no manager responds.
    pub async fn join_token(&mut self, role: &str, which: TokenKind) -> anyhow::Result<JoinToken> {
        let request = wire::GetJoinTokenRequest {
            request_id: request_id(),
            role: role.to_owned(),
            rotate: which == TokenKind::Rotated,
            one_use_ms: match which {
                TokenKind::OneUse { good_ms } => good_ms,
                TokenKind::Current | TokenKind::Rotated => 0,
            },
        };
        let answer = self.call(request, async |c, r| c.get_join_token(r).await).await?;
        Ok(JoinToken {
            token: answer.token,
            managers: answer.managers,
        })
    }

    /// Lists nodes.
    ///
    /// # Errors
    /// Fails if a filter is unknown or no manager responds.
    pub async fn nodes(&mut self, filters: Vec<String>) -> anyhow::Result<Vec<NodeRow>> {
        let request = wire::ListRequest {
            filters,
            stale: self.freshness.is_stale(),
        };
        let answer = self.call(request, async |c, r| c.list_nodes(r).await).await?;
        answer.nodes.into_iter().map(node_row).collect()
    }

    /// Looks up a node by name, ID or unique prefix.
    ///
    /// # Errors
    /// Fails if `wanted` matches no node or is ambiguous.
    pub async fn node(&mut self, wanted: &str) -> anyhow::Result<shoal_proto::node::Node> {
        let request = wire::GetRequest {
            r#ref: wanted.to_owned(),
            stale: self.freshness.is_stale(),
        };
        super::rows::read(self.call(request, async |c, r| c.get_node(r).await).await?)
    }

    /// Updates a node.
    ///
    /// # Errors
    /// Fails if the cluster rejects the update.
    pub async fn update_node(&mut self, node: &str, update: NodeUpdate) -> anyhow::Result<Created> {
        let request = wire::UpdateNodeRequest {
            request_id: request_id(),
            r#ref: node.to_owned(),
            version: 0,
            availability: update.availability,
            role: update.role,
            labels_add: update.labels_add.into_iter().collect(),
            labels_rm: update.labels_rm,
            reserved_nano_cpus: update.reserved_nano_cpus,
            reserved_memory_bytes: update.reserved_memory_bytes,
        };
        let done = self.call(request, async |c, r| c.update_node(r).await).await?;
        Ok(created(node.to_owned(), done.index, done.warnings))
    }

    /// Removes a node from the cluster.
    ///
    /// # Errors
    /// Fails if the cluster rejects the removal.
    pub async fn remove_node(&mut self, node: &str, force: bool, detach: bool) -> anyhow::Result<Created> {
        let request = wire::RemoveNodeRequest {
            request_id: request_id(),
            r#ref: node.to_owned(),
            force,
            detach,
        };
        // Skips the compatibility check: a manager that ignores `detach` only responds later.
        let done = self
            .call_with_retries(request, async |c, r| c.remove_node(r).await)
            .await?;
        Ok(created(node.to_owned(), done.index, done.warnings))
    }
}
