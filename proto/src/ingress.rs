//! The messages that configure the ingress proxy.
//!
//! ```text
//! leader ── IngressUpdate ──► agent ── ProxyCommand ──► proxy
//!        ◄─ IngressReport ───       ◄─ ProxyEvent ─────
//! ```
//!
//! Routes and their tasks reach every agent in its network view. An [`IngressUpdate`] adds the settings and the keys,
//! which only the nodes with a proxy receive.

pub mod proxy;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::{ServiceId, TaskId};
use crate::object::certificate::{AcmeChallenge, CertificatePem};
use crate::object::ingress::ProxySettings;
use crate::sensitive::Sensitive;

/// Replaces a node's ingress configuration. The first update of a session stands alone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressUpdate {
    /// `None` if the node runs no proxy. The lists are then empty.
    pub settings: Option<ProxySettings>,
    pub certificates: Vec<ServedCertificate>,
    pub challenges: Vec<AcmeChallenge>,
    pub password_files: Vec<PasswordFile>,
    /// The services whose responses the node reports.
    pub watched_services: Vec<ServiceId>,
    /// Whether the node is being removed or is shutting down.
    #[serde(default)]
    pub is_leaving: bool,
    /// Whether the agent has only the settings from its disk, as after a reboot without a manager.
    #[serde(default)]
    pub lacks_keys: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServedCertificate {
    pub name: String,
    /// The routed hosts that use the certificate. None of them is a wildcard.
    pub hosts: Vec<String>,
    /// `None` if it is the same as in the previous update.
    pub pem: Option<CertificatePem>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordFile {
    /// The secret's name, as routes spell it.
    pub secret: String,
    pub content: Sensitive,
}

impl IngressUpdate {
    /// Returns the update without the chains and keys that `previous` has.
    #[must_use]
    pub fn abridged(&self, previous: &Self) -> Self {
        let (mut update, known) = (self.clone(), previous.pems());
        for certificate in &mut update.certificates {
            certificate
                .pem
                .take_if(|pem| known.get(certificate.name.as_str()) == Some(&&*pem));
        }
        update
    }

    /// Reverses [`Self::abridged`].
    #[must_use]
    pub fn completed(mut self, previous: &Self) -> Self {
        let known = previous.pems();
        for certificate in self.certificates.iter_mut().filter(|served| served.pem.is_none()) {
            certificate.pem = known.get(certificate.name.as_str()).copied().cloned();
        }
        self
    }

    fn pems(&self) -> BTreeMap<&str, &CertificatePem> {
        let certificates = self.certificates.iter();
        certificates
            .filter_map(|served| Some((served.name.as_str(), served.pem.as_ref()?)))
            .collect()
    }
}

/// The status of a node's proxy. The agent sends one after each update is applied, and when it has news.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IngressReport {
    pub is_serving: bool,
    /// The tokens of the challenges that the proxy serves.
    pub challenges: Vec<String>,
    /// The responses of the watched services since the last report.
    pub responses: Vec<TaskResponses>,
    pub closed_ports: Vec<ClosedPort>,
}

/// A task's port that recently refused a connection of the proxy, and has accepted none since.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClosedPort {
    pub task: TaskId,
    pub port: u16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskResponses {
    pub task: TaskId,
    pub total: u64,
    /// The responses with a 5xx status, and the attempts that got no response through the task's fault.
    pub errors: u64,
}
