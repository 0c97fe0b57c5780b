//! Object names and short descriptions for shell completion. They are read directly from the protobuf
//! responses, so that an object with a field this client cannot parse is still listed.

use shoal_proto::id::SHORT_ID_OFFSET;
use shoal_proto::wire::{self, slot_key::Key};

use super::ClusterClient;
use super::volume::volume_row;

/// Selects the objects to list names for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NameQuery {
    Services,
    /// The services of one stack, without the stack prefix.
    ServicesOf(String),
    /// Tasks with the desired state `running`.
    Tasks,
    Nodes,
    Stacks,
    Networks,
    Secrets,
    Configs,
    /// The volumes recorded in the cluster state.
    Volumes,
    /// Registries with stored credentials.
    Registries,
    /// The operators that are not revoked.
    Operators,
    Certificates,
    BackupTargets,
    Notifiers,
}

/// An object's name, as offered for completion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectName {
    /// The name as commands accept it.
    pub name: String,
    /// The short ID, or empty if the object has none.
    pub id: String,
    /// A short description. May be empty.
    pub description: String,
}

impl ObjectName {
    fn new(name: impl Into<String>, id: &str, description: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            id: id.get(SHORT_ID_OFFSET..).unwrap_or_default().to_owned(),
            description: description.into(),
        }
    }
}

impl ClusterClient {
    /// Lists object names in the order of the response.
    ///
    /// Fails if no manager responds.
    pub async fn names(&mut self, query: &NameQuery) -> anyhow::Result<Vec<ObjectName>> {
        let request = self.list_request(Vec::new());
        match query {
            NameQuery::Services => self.service_names(None).await,
            NameQuery::ServicesOf(stack) => self.service_names(Some(stack)).await,
            NameQuery::Tasks => self.task_names().await,
            NameQuery::Nodes => self.node_names().await,
            NameQuery::Stacks => {
                let response = self.call(request, async |c, r| c.list_stacks(r).await).await?;
                let name = |row: wire::StackRow| {
                    let stack = row.stack?;
                    let summary = format!("{} services", row.services);
                    Some(ObjectName::new(stack.name, &stack.id, summary))
                };
                Ok(response.stacks.into_iter().filter_map(name).collect())
            }
            NameQuery::Networks => {
                let response = self.call(request, async |c, r| c.list_networks(r).await).await?;
                let name = |net: wire::Network| Some(ObjectName::new(net.spec?.name, &net.id, net.subnet));
                Ok(response.networks.into_iter().filter_map(name).collect())
            }
            NameQuery::Secrets => {
                let response = self.call(request, async |c, r| c.list_secrets(r).await).await?;
                let name = |secret: wire::Secret| ObjectName::new(secret.name, &secret.id, "");
                Ok(response.secrets.into_iter().map(name).collect())
            }
            NameQuery::Configs => {
                let response = self.call(request, async |c, r| c.list_configs(r).await).await?;
                let name = |config: wire::Config| ObjectName::new(config.name, &config.id, "");
                Ok(response.configs.into_iter().map(name).collect())
            }
            NameQuery::Operators => {
                let operators = self.operators(Vec::new()).await?.into_iter();
                let named = operators.filter(|row| !row.name.is_empty() && row.status != "revoked");
                Ok(named
                    .map(|row| ObjectName::new(row.name, &row.id, row.role))
                    .collect())
            }
            NameQuery::Certificates => {
                let rows = self.certificates(Vec::new()).await?.into_iter();
                Ok(rows
                    .map(|row| ObjectName::new(row.name, "", row.issuer))
                    .collect())
            }
            NameQuery::BackupTargets => {
                let response = self
                    .call(request, async |c, r| c.list_backup_targets(r).await)
                    .await?;
                let name = |row: wire::BackupTargetRow| ObjectName::new(row.name, "", "");
                Ok(response.targets.into_iter().map(name).collect())
            }
            NameQuery::Notifiers => {
                let rows = self.notifiers(Vec::new()).await?.into_iter();
                Ok(rows.map(|row| ObjectName::new(row.name, "", "")).collect())
            }
            NameQuery::Volumes => self.volume_names().await,
            NameQuery::Registries => {
                let name =
                    |row: wire::RegistryRow| ObjectName::new(row.host, "", format!("as {}", row.username));
                Ok(self.registries().await?.into_iter().map(name).collect())
            }
        }
    }

    async fn service_names(&mut self, stack: Option<&str>) -> anyhow::Result<Vec<ObjectName>> {
        let filters = stack.map(|stack| format!("stack={stack}"));
        let request = self.list_request(filters.into_iter().collect());
        let response = self.call(request, async |c, r| c.list_services(r).await).await?;
        let prefix = stack.map(|stack| format!("{stack}_")).unwrap_or_default();
        let name = |row: wire::ServiceRow| {
            let service = row.service?;
            let name = service.name.strip_prefix(&prefix).unwrap_or(&service.name);
            let summary = format!("{}/{} {}", row.running_tasks, row.desired_tasks, row.image);
            let exists = service.removed_at_ms.is_none();
            exists.then(|| ObjectName::new(name, &service.id, summary))
        };
        Ok(response.services.into_iter().filter_map(name).collect())
    }

    /// Lists the tasks as `SERVICE.SLOT`. The slot is the replica number, or the node for a global service.
    async fn task_names(&mut self) -> anyhow::Result<Vec<ObjectName>> {
        let request = wire::ListTasksRequest {
            filters: vec!["desired-state=running".to_owned()],
            stale: self.freshness.is_stale(),
        };
        let response = self.call(request, async |c, r| c.list_tasks(r).await).await?;
        let name = |row: wire::TaskRow| {
            let task = row.task?;
            let slot = match task.plan?.slot?.key? {
                Key::Number(number) => number.to_string(),
                Key::NodeId(node) if row.node_name.is_empty() => node,
                Key::NodeId(_) => row.node_name.clone(),
            };
            let name = format!("{}.{slot}", row.service_name);
            let summary = match row.node_name.as_str() {
                "" => "task without a node".to_owned(),
                node => format!("task on {node}"),
            };
            Some(ObjectName::new(name, &task.id, summary))
        };
        Ok(response.tasks.into_iter().filter_map(name).collect())
    }

    async fn node_names(&mut self) -> anyhow::Result<Vec<ObjectName>> {
        let request = self.list_request(Vec::new());
        let response = self.call(request, async |c, r| c.list_nodes(r).await).await?;
        let name = |row: wire::NodeRow| {
            let node = row.node?;
            let hostname = node.status.and_then(|status| status.description);
            let hostname = hostname
                .map(|description| description.hostname)
                .unwrap_or_default();
            let name = if hostname.is_empty() { &node.id } else { &hostname };
            let is_manager = row.manager.is_some_and(|manager| !manager.node_id.is_empty());
            let role = if is_manager { "manager" } else { "worker" };
            let summary = format!("{role}, {} tasks running", row.tasks_running);
            Some(ObjectName::new(name, &node.id, summary))
        };
        Ok(response.nodes.into_iter().filter_map(name).collect())
    }

    /// Lists the volumes recorded in the cluster state. A stale read does not query the nodes.
    async fn volume_names(&mut self) -> anyhow::Result<Vec<ObjectName>> {
        let request = wire::ListVolumesRequest {
            stale: self.freshness.is_stale(),
            ..wire::ListVolumesRequest::default()
        };
        let response = self.call(request, async |c, r| c.list_volumes(r).await).await?;
        let name = |row: wire::VolumeRow| {
            let row = volume_row(row)?;
            let mount = row.anonymous_mount().map(|mount| mount + " ").unwrap_or_default();
            Ok(ObjectName::new(
                row.short_name().to_owned(),
                "",
                format!("{mount}on {}", row.node),
            ))
        };
        response.volumes.into_iter().map(name).collect()
    }
}
