//! RPCs for operators and the audit log.

use std::path::Path;

use shoal_identity::{Applicant, JoinToken, LiveCredentials, PortableCredential, Role, join_over_channel};
use shoal_proto::object::audit::AuditRecord;
use shoal_proto::wire;

use super::route::{is_ssh, redeem_token};
use super::types::decode;
use super::{
    AuditQuery, ClusterClient, ConnectTarget, Done, IssuedToken, NewOperator, OperatorRow, OperatorUpdate,
};
use crate::clock::request_id;
use crate::exit::{Exit, ExitError};

impl ClusterClient {
    /// Lists operators.
    ///
    /// Fails if a filter is unknown or the caller is not an admin.
    pub async fn operators(&mut self, filters: Vec<String>) -> anyhow::Result<Vec<OperatorRow>> {
        let request = self.list_request(filters);
        let response = self.call(request, async |c, r| c.list_operators(r).await).await?;
        Ok(response.operators)
    }

    /// Returns the caller's own name and rights.
    ///
    /// Fails if the caller has no access.
    pub async fn who_am_i(&mut self) -> anyhow::Result<OperatorRow> {
        self.call(wire::WhoAmIRequest {}, async |c, r| c.who_am_i(r).await)
            .await
    }

    /// Returns the global flags with which another `shoal` command reaches this cluster as the same operator. A
    /// context is always named, because the current one may change.
    pub fn target_flags(&self) -> Vec<String> {
        let is_default = |path: &Path| matches!(ConnectTarget::find(None, None), Ok(ConnectTarget::Socket(default)) if default == path);
        let (host, context) = match &self.target {
            ConnectTarget::Context {
                name, host_addresses, ..
            } => (
                host_addresses.as_ref().map(|addresses| addresses.join(",")),
                Some(name.clone()),
            ),
            ConnectTarget::Socket(path) if !is_default(path) => {
                (Some(format!("unix://{}", path.display())), None)
            }
            ConnectTarget::Socket(_) | ConnectTarget::Credential(_) => (None, None),
        };
        let flags = [("--host", host), ("--context", context)].into_iter();
        flags
            .filter_map(|(flag, value)| Some([flag.to_owned(), value?]))
            .flatten()
            .collect()
    }

    /// Fails unless the caller is an admin. For commands that change hosts before they make the call that needs the role.
    pub async fn require_admin(&mut self, action: &str) -> anyhow::Result<()> {
        match self.who_am_i().await?.role.as_str() {
            "admin" => Ok(()),
            role => Err(ExitError::with(
                Exit::Denied,
                format!("{action} needs the admin role, and you are a {role}: ask an admin"),
            )),
        }
    }

    /// Adds an operator, and returns its one-use token.
    ///
    /// Fails if the name is taken or the rights are inconsistent.
    pub async fn add_operator(&mut self, operator: NewOperator) -> anyhow::Result<IssuedToken> {
        let request = NewOperator {
            request_id: request_id(),
            ..operator
        };
        self.call(request, async |c, r| c.add_operator(r).await).await
    }

    /// Changes an operator.
    ///
    /// Fails if the operator does not exist, or is the last admin and would lose that role.
    pub async fn update_operator(&mut self, update: OperatorUpdate) -> anyhow::Result<Done> {
        let request = OperatorUpdate {
            request_id: request_id(),
            ..update
        };
        self.call(request, async |c, r| c.update_operator(r).await).await
    }

    /// Returns a new one-use token for an operator, whose current certificate stops working.
    ///
    /// Fails if the operator does not exist, is revoked or is the last admin.
    pub async fn replace_operator_token(&mut self, name_or_id: &str) -> anyhow::Result<IssuedToken> {
        let request = wire::ReplaceOperatorTokenRequest {
            request_id: request_id(),
            r#ref: name_or_id.to_owned(),
        };
        self.call(request, async |c, r| c.replace_operator_token(r).await)
            .await
    }

    /// Revokes an operator.
    ///
    /// Fails if the operator does not exist or is the last admin.
    pub async fn revoke_operator(&mut self, name_or_id: &str) -> anyhow::Result<Done> {
        let request = super::remove_request(name_or_id);
        self.call(request, async |c, r| c.revoke_operator(r).await).await
    }

    /// Exchanges an operator's token for a new key and certificate, which are not stored.
    ///
    /// Fails if the connected manager rejects the token or does not respond.
    pub async fn redeem(&self, token: &str) -> anyhow::Result<PortableCredential> {
        let token: JoinToken = token.parse()?;
        // A credential belongs to no host, so the flag's name stands in for the hostname.
        let holder = "--credential";
        // Over TCP, join on a new connection: the token may just have replaced the certificate of the open
        // one.
        let joined = match &self.address {
            Some(address) => redeem_token(address, &token, holder).await?,
            None => {
                let applicant = Applicant {
                    hostname: holder.to_owned(),
                    ..Applicant::default()
                };
                let joined = join_over_channel(self.channel.clone(), &token, Role::Operator, applicant).await;
                joined.map_err(|error| anyhow::anyhow!(error.to_string()))?
            }
        };
        // The credential's user has other SSH logins than this one.
        let direct_address = self.address.as_deref().filter(|address| !is_ssh(address));
        Ok(PortableCredential {
            credentials: LiveCredentials::new(joined.credentials),
            managers: super::connect::merge_managers(&joined.managers.join(","), direct_address),
        })
    }

    /// Returns the matching audit records, oldest first.
    ///
    /// Fails if a filter is unknown or the caller is not an admin.
    pub async fn audit_records(&mut self, query: AuditQuery) -> anyhow::Result<Vec<AuditRecord>> {
        let request = AuditQuery {
            stale: self.freshness.is_stale(),
            ..query
        };
        let response = self
            .call(request, async |c, r| c.list_audit_records(r).await)
            .await?;
        response.records.into_iter().map(decode).collect()
    }
}
