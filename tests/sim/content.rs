//! Simulated operator requests for secrets and networks. Operators create them, attach them to services, and
//! try to delete them while they may be in use.
//!
//! The methods extend `World`, the simulation's state. "Content" here covers both kinds of object. A guard is
//! a precondition that is checked when its transaction is applied.

use shoal_core::allocator::subnet;
use shoal_core::state::blob::Chunk;
use shoal_core::state::{Change, Guard, Object, ObjectKey, Transaction};
use shoal_proto::digest::Digest;
use shoal_proto::object::Meta;
use shoal_proto::object::content::ContentVersion;
use shoal_proto::object::network::{Network, NetworkSpec, ingress_network};
use shoal_proto::object::secret::Secret;
use shoal_proto::object::service::{NetworkTarget, TaskNetwork, TaskTemplate};
use shoal_proto::spec::container::{FileTarget, SecretUse};

use crate::world::World;

/// Maximum number of secrets, and of networks other than ingress.
const MAX_PER_KIND: usize = 3;

impl World {
    /// Creates or deletes a random secret or network.
    pub(crate) fn change_content(&mut self) {
        match self.between(0, 3) {
            0 => self.create_secret(),
            1 => self.create_network(),
            _ => self.remove_content(),
        }
    }

    /// Uploads a secret's content, then creates the secret in a second proposal. The log keeps the two in
    /// order.
    pub(crate) fn create_secret(&mut self) {
        if self.committed_state().secrets().count() >= MAX_PER_KIND {
            return;
        }
        let now = self.clock();
        let bytes = self.between(0, u64::MAX).to_be_bytes().to_vec();
        let digest = Digest::of(&bytes);
        let size_bytes = bytes.len() as u64;
        let mut upload = Transaction::new();
        upload.change(Change::BlobChunk(Chunk {
            digest,
            total_bytes: size_bytes,
            offset: 0,
            bytes: bytes.into(),
        }));
        self.propose_request("upload", upload);
        let version = ContentVersion {
            id: self.ids.version(now),
            number: 1,
            digest,
            size_bytes,
            created_at: now,
            form: shoal_proto::object::content::ContentForm::Plain,
        };
        let secret = Secret {
            id: self.ids.secret(now),
            meta: Meta::default(),
            stack: None,
            name: format!("key{}", self.between(1, 4)),
            labels: Default::default(),
            versions: vec![version],
        };
        let mut transaction = Transaction::new();
        transaction.guard(Guard::HasBlob(digest)).put(secret);
        self.propose_request("secret create", transaction);
    }

    fn create_network(&mut self) {
        if self.committed_state().networks().count() > MAX_PER_KIND {
            return;
        }
        let now = self.clock();
        let spec = NetworkSpec {
            name: format!("net{}", self.between(1, 4)),
            ..NetworkSpec::default()
        };
        let id = self.ids.network(now);
        let Ok(subnet) = subnet::allocate(self.committed_state(), &spec) else {
            return;
        };
        let network = Network {
            subnet: Some(subnet),
            ..Network::new(id, None, spec)
        };
        let mut transaction = Transaction::new();
        transaction.put(network);
        self.propose_request("network create", transaction);
    }

    fn remove_content(&mut self) {
        let secrets = self
            .committed_state()
            .secrets()
            .map(|secret| ObjectKey::Secret(secret.id));
        let networks = self
            .committed_state()
            .networks()
            .filter(|network| network.id != ingress_network())
            .map(|network| ObjectKey::Network(network.id));
        let all: Vec<ObjectKey> = secrets.chain(networks).collect();
        let refs: Vec<&ObjectKey> = all.iter().collect();
        if let Some(key) = self.pick(&refs) {
            self.remove_unused(key);
        }
    }

    /// Proposes deleting an object. The guard rejects the proposal if the object is still in use.
    pub(crate) fn remove_unused(&mut self, key: &ObjectKey) {
        let Some(object): Option<Object> = self.leader_state().and_then(|state| state.object(key)) else {
            return;
        };
        let mut transaction = Transaction::new();
        transaction.guard(Guard::Unreferenced(key.clone())).delete(object);
        self.propose_request(&format!("rm {key}"), transaction);
    }

    /// Randomly adds an existing secret and an existing network to `template`, by name.
    pub(crate) fn use_content(&mut self, template: &mut TaskTemplate) {
        let secrets: Vec<String> = self
            .committed_state()
            .secrets()
            .map(|secret| secret.name.clone())
            .collect();
        let networks: Vec<String> = self
            .committed_state()
            .networks()
            .filter(|network| network.id != ingress_network() && network.stack.is_none())
            .map(|network| network.spec.name.clone())
            .collect();
        let names: Vec<&str> = secrets.iter().map(String::as_str).collect();
        let is_wanted = self.chance(40);
        if let Some(name) = self.pick(&names)
            && is_wanted
        {
            let path = name.to_owned();
            let file = FileTarget {
                path,
                uid: String::new(),
                gid: String::new(),
                mode: 0o400,
            };
            let used = SecretUse {
                name: name.to_owned(),
                secret: None,
                version: None,
                file,
                variable: None,
            };
            template.container.secrets.push(used);
        }
        let names: Vec<&str> = networks.iter().map(String::as_str).collect();
        let is_wanted = self.chance(40);
        if let Some(name) = self.pick(&names)
            && is_wanted
        {
            template.networks.push(network_attachment(name));
        }
    }
}

pub(crate) fn network_attachment(name: &str) -> TaskNetwork {
    TaskNetwork::new(NetworkTarget::Named(name.to_owned()))
}
