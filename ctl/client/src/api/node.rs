//! RPCs for cluster status, cluster settings, join tokens and nodes.

use shoal_proto::id::NodeId;
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::cluster::ClusterSpec;
use shoal_proto::object::reason::Reason;
use shoal_proto::wire;
use shoal_text::escape;

use super::types::{ClusterStatus, NodeRow, decode_required, manager_row, node_row};
use super::{ClusterClient, ConflictRetry, NodeUpdate};
use crate::clock::request_id;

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
        lifetime_ms: u64,
    },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StatusDetail {
    Brief,
    Health,
    Full,
}

impl ClusterClient {
    /// Returns the status of the cluster and its managers.
    ///
    /// Fails if no manager responds.
    pub async fn status(&mut self) -> anyhow::Result<ClusterStatus> {
        self.read_status(StatusDetail::Full).await
    }

    /// Like [`Self::status`], without the spare capacity, for which the leader simulates the loss of each node.
    pub async fn status_without_spare(&mut self) -> anyhow::Result<ClusterStatus> {
        self.read_status(StatusDetail::Health).await
    }

    /// Like [`Self::status`], without the parts that are costly to compute: health, problems and spare capacity.
    pub async fn status_without_health(&mut self) -> anyhow::Result<ClusterStatus> {
        self.read_status(StatusDetail::Brief).await
    }

    /// Returns the leader's hostname, with the client's freshness. A watch's notices are no substitute, because
    /// a watch through the old leader ends before the election.
    pub async fn leader_name(&mut self) -> anyhow::Result<Option<String>> {
        let status = self.request_status(StatusDetail::Brief).await?;
        let leader = status
            .managers
            .into_iter()
            .find(|manager| manager.leader && !status.quorum_lost);
        Ok(leader.map(|manager| manager.hostname))
    }

    async fn request_status(&mut self, detail: StatusDetail) -> anyhow::Result<wire::ClusterStatus> {
        let request = wire::GetClusterStatusRequest {
            stale: self.freshness.is_stale(),
            brief: detail == StatusDetail::Brief,
            without_spare: detail == StatusDetail::Health,
        };
        self.call(request, async |c, r| c.get_cluster_status(r).await)
            .await
    }

    async fn read_status(&mut self, detail: StatusDetail) -> anyhow::Result<ClusterStatus> {
        let response = self.request_status(detail).await?;
        let spec: ClusterSpec = decode_required(response.spec, "cluster spec")?;
        Ok(ClusterStatus {
            id: response.cluster_id,
            heartbeat_period_ms: response.heartbeat_period_ms,
            spec,
            version: response.version,
            managers: response.managers.into_iter().map(manager_row).collect(),
            index: response.index,
            age_ms: response.age_ms,
            nodes: (response.nodes_ready, response.nodes_total),
            services: response.services,
            tasks_running: response.tasks_running,
            tolerated_manager_failures: response.managers_may_be_lost,
            warnings: response.warnings,
            spare: response.spare.map(super::simulate::spare),
            autolock: response.autolock,
            encryption_wait: Some(response.encryption_wait).filter(|cause| !cause.is_empty()),
            ca: super::keys::ca_status(response.ca),
            level: response.level,
            paused: response.paused,
            health: response.health.map(Into::into),
            problems: response.problems.into_iter().map(Into::into).collect(),
            quorum_lost: response.quorum_lost,
        })
    }

    /// Returns the cluster settings.
    ///
    /// Fails if no manager responds.
    pub async fn spec(&mut self) -> anyhow::Result<ClusterSpec> {
        decode_required(self.brief_status().await?.spec, "cluster spec")
    }

    /// Replaces the cluster settings if the cluster object is still at `version`.
    ///
    /// Fails if a setting is out of range or the cluster object has changed.
    pub async fn update_spec(
        &mut self,
        spec: &ClusterSpec,
        version: u64,
        ingress_subnet: Option<Subnet>,
    ) -> anyhow::Result<()> {
        let request = wire::UpdateClusterRequest {
            request_id: request_id(),
            spec: Some(spec.into()),
            version,
            ingress_subnet: ingress_subnet
                .map(|subnet| subnet.to_string())
                .unwrap_or_default(),
            keep_open: String::new(),
        };
        self.call(request, async |c, r| c.update_cluster(r).await).await?;
        Ok(())
    }

    /// Exempts those of `ports` from the hosts' firewalls that these would close. Returns a warning for each.
    pub async fn keep_ports_open(&mut self, ports: String) -> anyhow::Result<Vec<String>> {
        let mut retry = ConflictRetry::new("the cluster");
        loop {
            let status = self.status().await?;
            let request = wire::UpdateClusterRequest {
                request_id: request_id(),
                spec: Some((&status.spec).into()),
                version: status.version,
                ingress_subnet: String::new(),
                keep_open: ports.clone(),
            };
            let written = self.call(request, async |c, r| c.update_cluster(r).await).await;
            if let Some(done) = retry.check(written).await? {
                return Ok(done.warnings);
            }
        }
    }

    /// Makes the nodes remove the containers of tasks that were lost from the cluster state in a recovery.
    ///
    /// Fails if the cluster was never recovered or no manager responds.
    pub async fn purge(&mut self) -> anyhow::Result<()> {
        let request = wire::PurgeClusterRequest {
            request_id: request_id(),
        };
        self.call(request, async |c, r| c.purge_cluster(r).await).await?;
        Ok(())
    }

    /// Returns a join token for `role`.
    ///
    /// Fails if the role is invalid, the lifetime is out of range, or no manager responds.
    pub async fn join_token(&mut self, role: &str, kind: TokenKind) -> anyhow::Result<wire::JoinToken> {
        let request = wire::GetJoinTokenRequest {
            request_id: request_id(),
            role: role.to_owned(),
            rotate: kind == TokenKind::Rotated,
            one_use_ms: match kind {
                TokenKind::OneUse { lifetime_ms } => lifetime_ms,
                TokenKind::Current | TokenKind::Rotated => 0,
            },
        };
        self.call(request, async |c, r| c.get_join_token(r).await).await
    }

    /// Lists nodes.
    ///
    /// Fails if a filter is unknown or no manager responds.
    pub async fn nodes(&mut self, filters: Vec<String>) -> anyhow::Result<Vec<NodeRow>> {
        let request = self.list_request(filters);
        let response = self.call(request, async |c, r| c.list_nodes(r).await).await?;
        response.nodes.into_iter().map(node_row).collect()
    }

    /// Replaces the node ids in a message with names. The names are fetched for the first message that
    /// contains an id, and never again, so that polling adds no requests. An unknown node keeps its id.
    pub async fn name_nodes(&mut self, message: &mut String) {
        let mut words = message.split(|c: char| !c.is_ascii_alphanumeric());
        if !words.any(|word| word.parse::<NodeId>().is_ok()) {
            return;
        }
        if self.node_names.is_none() {
            let rows = self.nodes(Vec::new()).await.unwrap_or_default();
            let name = |row: &NodeRow| (row.node.id, escape::line(&row.node.name()));
            self.node_names = Some(rows.iter().map(name).collect());
        }
        // `Reason::describe` does the replacement.
        let reason = Reason::Other(std::mem::take(message));
        *message = reason.describe(|id| self.node_names.as_ref()?.get(&id).cloned());
    }

    /// Applies [`Self::name_nodes`] to the strings at these JSON pointers, where they exist.
    pub async fn name_nodes_at(&mut self, object: &mut serde_json::Value, pointers: &[&str]) {
        for pointer in pointers {
            if let Some(serde_json::Value::String(message)) = object.pointer_mut(pointer) {
                self.name_nodes(message).await;
            }
        }
    }

    /// Looks up a node by name, ID or unique ID prefix.
    ///
    /// Fails if `name_or_id` matches no node or is ambiguous.
    pub async fn node(&mut self, name_or_id: &str) -> anyhow::Result<shoal_proto::object::node::Node> {
        let request = self.get_request(name_or_id);
        super::types::decode(self.call(request, async |c, r| c.get_node(r).await).await?)
    }

    /// Updates a node. Empty fields of `update` leave the current value unchanged.
    ///
    /// Fails if the cluster rejects the update.
    pub async fn update_node(&mut self, node: &str, update: NodeUpdate) -> anyhow::Result<wire::Done> {
        let request = wire::UpdateNodeRequest {
            request_id: request_id(),
            r#ref: node.to_owned(),
            ..update
        };
        self.call(request, async |c, r| c.update_node(r).await).await
    }

    /// Removes a node from the cluster.
    ///
    /// Fails if the cluster rejects the removal.
    pub async fn remove_node(&mut self, node: &str, force: bool, detach: bool) -> anyhow::Result<wire::Done> {
        let request = wire::RemoveNodeRequest {
            request_id: request_id(),
            r#ref: node.to_owned(),
            force,
            detach,
        };
        // Skips the compatibility check: a manager that ignores `detach` only responds later.
        self.call_with_retries(request, wire::schema::is_write, async |c, r| {
            c.remove_node(r).await
        })
        .await
    }
}
