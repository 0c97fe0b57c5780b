//! Object names and short descriptions for shell completion. They are read directly from the protobuf
//! responses, so that an object with a field this client cannot parse is still listed.

use shoal_proto::wire::{self, slot_key::Key};

use super::Cluster;

/// Offset of the short ID, as shown in tables, within a full ID.
const SHORT_ID_AT: usize = 13;

/// Selects the objects to list names for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Named {
    /// All services.
    Services,
    /// The services of one stack, without the stack prefix.
    ServicesOf(String),
    /// Tasks with the desired state `running`.
    Tasks,
    /// All nodes.
    Nodes,
    /// All stacks.
    Stacks,
    /// All networks.
    Networks,
    /// All secrets.
    Secrets,
    /// All configs.
    Configs,
    /// The volumes recorded in the cluster state.
    Volumes,
    /// Registries with stored credentials.
    Registries,
}

/// An object's name, as offered for completion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Name {
    /// The name as commands accept it.
    pub name: String,
    /// The short ID, or empty if the object has none.
    pub id: String,
    /// A short description. May be empty.
    pub about: String,
}

impl Name {
    fn new(name: impl Into<String>, id: &str, about: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            id: id.get(SHORT_ID_AT..).unwrap_or_default().to_owned(),
            about: about.into(),
        }
    }
}

impl Cluster {
    /// Lists object names in the order of the response.
    ///
    /// # Errors
    /// Fails if no manager responds.
    pub async fn names(&mut self, of: &Named) -> anyhow::Result<Vec<Name>> {
        match of {
            Named::Services => self.service_names(None).await,
            Named::ServicesOf(stack) => self.service_names(Some(stack)).await,
            Named::Tasks => self.task_names().await,
            Named::Nodes => self.node_names().await,
            Named::Stacks => self.stack_names().await,
            Named::Networks => self.network_names().await,
            Named::Secrets => self.secret_names().await,
            Named::Configs => self.config_names().await,
            Named::Volumes => self.volume_names().await,
            Named::Registries => Ok(self
                .registries()
                .await?
                .into_iter()
                .map(|row| Name::new(row.host, "", format!("as {}", row.username)))
                .collect()),
        }
    }

    fn list(&self, filters: Vec<String>) -> wire::ListRequest {
        wire::ListRequest {
            filters,
            stale: self.freshness.is_stale(),
        }
    }

    async fn service_names(&mut self, stack: Option<&str>) -> anyhow::Result<Vec<Name>> {
        let filters = stack.map(|stack| format!("stack={stack}"));
        let request = self.list(filters.into_iter().collect());
        let answer = self.call(request, async |c, r| c.list_services(r).await).await?;
        let before = stack.map(|stack| format!("{stack}_")).unwrap_or_default();
        let name = |row: wire::ServiceRow| {
            let service = row.service?;
            let name = service.name.strip_prefix(&before).unwrap_or(&service.name);
            let about = format!("{}/{} {}", row.running_tasks, row.desired_tasks, row.image);
            let is_there = service.removed_at_ms.is_none();
            is_there.then(|| Name::new(name, &service.id, about))
        };
        Ok(answer.services.into_iter().filter_map(name).collect())
    }

    async fn task_names(&mut self) -> anyhow::Result<Vec<Name>> {
        let request = wire::ListTasksRequest {
            filters: vec!["desired-state=running".to_owned()],
            stale: self.freshness.is_stale(),
        };
        let answer = self.call(request, async |c, r| c.list_tasks(r).await).await?;
        let name = |row: wire::TaskRow| {
            let task = row.task?;
            let slot = match task.plan?.slot?.key? {
                Key::Number(number) => number.to_string(),
                Key::NodeId(node) if row.node_name.is_empty() => node,
                Key::NodeId(_) => row.node_name.clone(),
            };
            let name = format!("{}.{slot}", row.service_name);
            let about = match row.node_name.as_str() {
                "" => "task without a node".to_owned(),
                node => format!("task on {node}"),
            };
            Some(Name::new(name, &task.id, about))
        };
        Ok(answer.tasks.into_iter().filter_map(name).collect())
    }

    async fn node_names(&mut self) -> anyhow::Result<Vec<Name>> {
        let request = self.list(Vec::new());
        let answer = self.call(request, async |c, r| c.list_nodes(r).await).await?;
        let name = |row: wire::NodeRow| {
            let node = row.node?;
            let hostname = node.status.and_then(|status| status.description);
            let hostname = hostname.map(|known| known.hostname).unwrap_or_default();
            let name = if hostname.is_empty() { &node.id } else { &hostname };
            let is_manager = row.manager.is_some_and(|manager| !manager.node_id.is_empty());
            let role = if is_manager { "manager" } else { "worker" };
            let about = format!("{role}, {} tasks running", row.tasks_running);
            Some(Name::new(name, &node.id, about))
        };
        Ok(answer.nodes.into_iter().filter_map(name).collect())
    }

    async fn stack_names(&mut self) -> anyhow::Result<Vec<Name>> {
        let request = self.list(Vec::new());
        let answer = self.call(request, async |c, r| c.list_stacks(r).await).await?;
        let name = |row: wire::StackRow| {
            let stack = row.stack?;
            let about = format!("{} services", row.services);
            Some(Name::new(&stack.name, &stack.id, about))
        };
        Ok(answer.stacks.into_iter().filter_map(name).collect())
    }

    async fn network_names(&mut self) -> anyhow::Result<Vec<Name>> {
        let request = self.list(Vec::new());
        let answer = self.call(request, async |c, r| c.list_networks(r).await).await?;
        let name = |network: wire::Network| Some(Name::new(network.spec?.name, &network.id, network.subnet));
        Ok(answer.networks.into_iter().filter_map(name).collect())
    }

    async fn secret_names(&mut self) -> anyhow::Result<Vec<Name>> {
        let request = self.list(Vec::new());
        let answer = self.call(request, async |c, r| c.list_secrets(r).await).await?;
        let name = |secret: wire::Secret| Name::new(secret.name, &secret.id, "");
        Ok(answer.secrets.into_iter().map(name).collect())
    }

    /// Lists the volumes recorded in the cluster state. A stale read does not query the nodes.
    async fn volume_names(&mut self) -> anyhow::Result<Vec<Name>> {
        let request = wire::ListVolumesRequest {
            stale: self.freshness.is_stale(),
            ..wire::ListVolumesRequest::default()
        };
        let answer = self.call(request, async |c, r| c.list_volumes(r).await).await?;
        let name = |row: wire::VolumeRow| Name::new(row.name, "", format!("on {}", row.hostname));
        Ok(answer.volumes.into_iter().map(name).collect())
    }

    async fn config_names(&mut self) -> anyhow::Result<Vec<Name>> {
        let request = self.list(Vec::new());
        let answer = self.call(request, async |c, r| c.list_configs(r).await).await?;
        let name = |config: wire::Config| Name::new(config.name, &config.id, "");
        Ok(answer.configs.into_iter().map(name).collect())
    }
}
