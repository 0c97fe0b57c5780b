//! The cluster-wide settings of the ingress proxy, and the ACME account.

use serde::{Deserialize, Serialize};

use crate::object::Meta;
use crate::sensitive::Sensitive;

/// The directory of Let's Encrypt's production CA.
pub const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

/// A singleton, which the first route or setting creates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ingress {
    pub meta: Meta,
    pub settings: IngressSettings,
    pub account: Option<AcmeAccount>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressSettings {
    pub proxy: ProxySettings,
    /// Placement constraints that select the nodes with a proxy. Empty selects every node.
    pub constraints: Vec<String>,
    /// `None` until an admin enables ACME.
    pub acme: Option<AcmeSettings>,
}

/// The settings that the nodes receive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxySettings {
    pub http_port: u16,
    pub https_port: u16,
    /// The addresses and subnets whose `X-Forwarded-*` headers are believed.
    pub trusted_proxies: Vec<String>,
    pub access_log: bool,
    /// The addresses and subnets whose connections start with a PROXY protocol header.
    #[serde(default)]
    pub proxy_protocol: Vec<String>,
    /// The name of the certificate for clients whose hostname has none. `None` means a self-signed one.
    #[serde(default)]
    pub default_certificate: Option<String>,
    /// Whether the operator, and not the agent, opens the two ports in the hosts' firewalls.
    #[serde(default)]
    pub manual_firewall: bool,
}

impl IngressSettings {
    pub const DEFAULT: Self = Self {
        proxy: ProxySettings {
            http_port: 80,
            https_port: 443,
            trusted_proxies: Vec::new(),
            access_log: false,
            proxy_protocol: Vec::new(),
            default_certificate: None,
            manual_firewall: false,
        },
        constraints: Vec::new(),
        acme: None,
    };
}

impl Default for IngressSettings {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl ProxySettings {
    pub const fn ports(&self) -> [u16; 2] {
        [self.http_port, self.https_port]
    }
}

/// The CA whose terms an admin has accepted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeSettings {
    /// The URL of the CA's directory.
    pub directory: String,
    pub email: Option<String>,
    /// The roots of a private CA's own HTTPS server. `None` means the roots of the leader's host.
    pub roots_pem: Option<String>,
}

/// The cluster's account with a CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeAccount {
    pub directory: String,
    /// Stored before the account is registered, so that a new leader finds the same account.
    pub key_pem: Sensitive,
    /// `None` until the account is registered.
    pub url: Option<String>,
}
