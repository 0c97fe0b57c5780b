//! Calls about what guards the cluster: its root and its unlock key.

use shoal_proto::wire::{self, autolock_request::Change};

use super::Cluster;
use crate::clock::request_id;

/// The root certificate, and how far its rotation is.
#[derive(Debug, Clone, Default)]
pub struct CaStatus {
    /// PEM; two during a rotation.
    pub roots: String,
    /// What a rotation waits for.
    pub rotation: Option<String>,
}

/// What becomes of the unlock key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockChange {
    /// Nothing.
    None,
    /// There is to be one.
    On,
    /// There is to be none.
    Off,
    /// Another takes its place.
    Rotate,
}

pub(super) fn ca_status(told: Option<wire::CaStatus>) -> CaStatus {
    let wire::CaStatus { roots, rotation } = told.unwrap_or_default();
    CaStatus {
        roots,
        rotation: Some(rotation).filter(|words| !words.is_empty()),
    }
}

impl Cluster {
    /// The unlock key after that change, if there is one, and what the operator should know.
    ///
    /// # Errors
    /// When there is no key to rotate, or no manager answers.
    pub async fn autolock(&mut self, how: LockChange) -> anyhow::Result<(Option<String>, Vec<String>)> {
        let change = match how {
            LockChange::None => Change::None,
            LockChange::On => Change::On,
            LockChange::Off => Change::Off,
            LockChange::Rotate => Change::Rotate,
        };
        let request = wire::AutolockRequest {
            request_id: request_id(),
            change: change.into(),
        };
        let answer = self.call(request, async |c, r| c.autolock(r).await).await?;
        Ok((Some(answer.key).filter(|key| !key.is_empty()), answer.warnings))
    }

    /// Begins to replace the root, unless that is under way.
    ///
    /// # Errors
    /// When no manager answers.
    pub async fn rotate_ca(&mut self) -> anyhow::Result<()> {
        let request = wire::RotateCaRequest {
            request_id: request_id(),
        };
        self.call(request, async |c, r| c.rotate_ca(r).await)
            .await
            .map(drop)
    }

    /// The roots. A context that holds others is renewed, and so outlasts their rotation.
    ///
    /// # Errors
    /// When no manager answers, or the context is damaged.
    pub async fn ca(&mut self) -> anyhow::Result<CaStatus> {
        let status = ca_status(self.brief_status().await?.ca);
        if let Some(reached) = &self.address {
            self.target
                .follow_roots(&self.channel, reached, &status.roots)
                .await?;
        }
        Ok(status)
    }
}
