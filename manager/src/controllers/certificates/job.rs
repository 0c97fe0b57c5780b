//! One attempt to get a host's certificate, or its renewal information (ARI).
//!
//! The order's URL and the certificate's key are stored first. Every later step follows from the order's status at
//! the CA, so a new leader continues wherever the old one stopped:
//!
//! ```text
//! pending     store the challenge, wait for the proxies, request validation
//! ready       send a signing request for the stored key
//! processing  poll
//! valid       download and store the certificate
//! invalid     store the cause
//! ```
//!
//! An order that was placed but not stored is never validated, so it produces no certificate.

use std::sync::Arc;
use std::time::Duration;

use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType, Identifier,
    NewOrder, Order, OrderStatus,
};
use rcgen::{CertificateParams, CertificateSigningRequest, DistinguishedName, KeyPair};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use shoal_core::controllers::certificate::AcmeErrorKind::{Forgotten, Refused, Transient};
use shoal_core::controllers::certificate::{
    AcmeError, AcmeJob, ORDER_TIMEOUT_MS, RenewalAdvice, record_advice, record_failure, record_issued,
};
use shoal_core::state::Transaction;
use shoal_proto::object::certificate::AcmeFailureCause::{NoProxy, Other, RateLimited};
use shoal_proto::object::certificate::{
    AcmeChallenge, AcmeOrder, Certificate, CertificatePem, IssuedCertificate,
};
use shoal_proto::object::node::NodeState;
use shoal_proto::sensitive::Sensitive;
use tokio::time::{Instant, sleep};

use super::account::{CaSession, from_key_error, generate_key, superseded};
use super::commit;
use super::diagnosis::diagnose;
use super::transport::from_library;
use crate::clock::system_now;
use crate::controllers::ControllerContext;
use crate::x509::{from_unix_seconds, inspect};

/// Time after which a job leaves an unfinished order to a later attempt, and frees its place for another host.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(90);
/// Time that the proxies get to confirm a challenge. After it, one confirmation is enough.
const PROXY_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_MIN: Duration = Duration::from_millis(250);
const POLL_MAX: Duration = Duration::from_secs(4);

pub(super) struct HostJob {
    context: ControllerContext,
    session: Arc<CaSession>,
    /// The record as this job last read or wrote it.
    record: Arc<Certificate>,
}

impl HostJob {
    pub(super) fn new(
        context: &ControllerContext,
        session: &Arc<CaSession>,
        record: &Arc<Certificate>,
    ) -> Self {
        Self {
            context: context.clone(),
            session: session.clone(),
            record: record.clone(),
        }
    }

    pub(super) async fn run(mut self, kind: AcmeJob) {
        if kind == AcmeJob::CheckRenewal {
            let advice = self.fetch_advice().await;
            let edit = |record: &mut _| record_advice(record, advice.as_ref(), rand::random(), system_now());
            return self.update("check", edit).await;
        }
        match self.obtain().await {
            Ok(issued) => {
                tracing::info!(host = self.record.name, "obtained a certificate");
                let directory = &self.session.settings.directory;
                self.update("issue", |record| {
                    record_issued(record, issued.clone(), directory, system_now())
                })
                .await;
            }
            Err(error) => {
                tracing::warn!(host = self.record.name, %error, "cannot obtain a certificate");
                if error.kind == Forgotten {
                    self.session.forget_account().await;
                }
                self.update("order", |record| record_failure(record, &error, system_now()))
                    .await;
            }
        }
    }

    async fn fetch_advice(&self) -> Option<RenewalAdvice> {
        let (id, account) = (self.renewal_id()?, self.session.account().await.ok()?);
        let (info, retry_after) = account.renewal_info(&id).await.ok()?;
        let window = info.suggested_window;
        Some(RenewalAdvice {
            window: from_unix_seconds(window.start.unix_timestamp())
                ..from_unix_seconds(window.end.unix_timestamp()),
            retry_after_ms: retry_after.as_millis().try_into().ok()?,
        })
    }

    /// Returns the ARI identifier of the current certificate, if the same CA issued it.
    fn renewal_id(&self) -> Option<CertificateIdentifier<'static>> {
        if self.record.acme.as_ref()?.directory != self.session.settings.directory {
            return None;
        }
        let leaf = CertificateDer::from_pem_slice(self.record.issued.as_ref()?.pem.chain.as_bytes()).ok()?;
        CertificateIdentifier::try_from(&leaf).ok()
    }

    async fn obtain(&mut self) -> Result<IssuedCertificate, AcmeError> {
        let (mut order, stored) = self.open_order().await?;
        if order.state().status == OrderStatus::Pending {
            self.request_validation(&mut order, &stored).await?;
        }
        let (started, mut delay) = (Instant::now(), POLL_MIN);
        loop {
            match order.state().status {
                // The CA has issued the certificate, so no error justifies another order.
                OrderStatus::Valid => {
                    return self
                        .download(&mut order, stored.key_pem)
                        .await
                        .map_err(as_transient);
                }
                OrderStatus::Invalid => return Err(self.explain(order.url()).await?),
                OrderStatus::Ready => {
                    let request =
                        signing_request(&self.record.name, &stored.key_pem).map_err(from_key_error)?;
                    order.finalize_csr(request.der()).await.map_err(from_library)?;
                    delay = POLL_MIN;
                }
                OrderStatus::Pending | OrderStatus::Processing => {}
            }
            let finalize_url = order.state().finalize.clone();
            let requested = self.session.polls.delay(&[order.url(), &finalize_url]);
            if started.elapsed() + requested > ATTEMPT_TIMEOUT {
                return Err(AcmeError {
                    retry_after_ms: requested.as_millis().try_into().unwrap_or(u64::MAX),
                    ..Transient.error(Other, "the CA has not finished the order yet")
                });
            }
            sleep(delay.max(requested)).await;
            delay = (delay * 2).min(POLL_MAX);
            order
                .refresh()
                .await
                .map_err(from_library)
                .map_err(as_transient)?;
        }
    }

    /// Fetches the stored order, or places and stores a new one.
    async fn open_order(&mut self) -> Result<(Order, AcmeOrder), AcmeError> {
        let account = self.session.account().await?;
        if let Some(stored) = order_of(&self.record) {
            let order = account.order(stored.url.clone()).await.map_err(from_library)?;
            return Ok((order, stored.clone()));
        }
        let order = self.place_order(&account).await?;
        let stored = AcmeOrder {
            url: order.url().to_owned(),
            key_pem: generate_key()?,
            challenge: None,
            deadline: system_now() + ORDER_TIMEOUT_MS,
        };
        self.save_order(&stored).await?;
        Ok((order, stored))
    }

    async fn place_order(&self, account: &Account) -> Result<Order, AcmeError> {
        let names = [Identifier::Dns(self.record.name.clone())];
        if let Some(id) = self.renewal_id() {
            let has_failed = self
                .record
                .acme
                .as_ref()
                .is_some_and(|acme| acme.failure.is_some());
            match account
                .new_order(&NewOrder::new(&names).replaces(id))
                .await
                .map_err(from_library)
            {
                Err(error) if error.cause == RateLimited || error.retry_after_ms > 0 => return Err(error),
                // A repeated transient error is a refusal too: a CA may send status 500 for an unknown certificate.
                Err(error) if error.kind != Transient || has_failed => {}
                result => return result,
            }
        }
        account
            .new_order(&NewOrder::new(&names))
            .await
            .map_err(from_library)
    }

    async fn request_validation(&mut self, order: &mut Order, stored: &AcmeOrder) -> Result<(), AcmeError> {
        let mut authorizations = order.authorizations();
        let first = authorizations.next().await.transpose().map_err(from_library)?;
        let Some(mut authorization) = first.filter(|first| first.status == AuthorizationStatus::Pending)
        else {
            return Ok(());
        };
        let Some(mut offered) = authorization.challenge(ChallengeType::Http01) else {
            return Err(Refused.error(Other, "the CA offers no HTTP-01 challenge: use `shoal cert add`"));
        };
        let challenge = Some(AcmeChallenge {
            token: offered.token.clone(),
            response: offered.key_authorization().as_str().to_owned(),
        });
        self.save_order(&AcmeOrder {
            challenge,
            ..stored.clone()
        })
        .await?;
        if offered.status != ChallengeStatus::Pending {
            return Ok(());
        }
        wait_for_proxies(|| self.confirmations(&offered.token)).await?;
        // The CA may refuse because an earlier request started the validation. The order's status decides.
        offered
            .set_ready()
            .await
            .map_err(from_library)
            .map_err(as_transient)
    }

    /// Returns, for each live ingress node, whether its proxy serves the token.
    fn confirmations(&self, token: &str) -> Vec<bool> {
        let (state, proxies) = (self.context.store.state(), &self.context.dispatcher.ingress);
        let nodes = state.ingress_nodes();
        let live = nodes.filter(|node| node.status.state == NodeState::Ready || proxies.is_serving(node.id));
        live.map(|node| proxies.serves_challenge(node.id, token))
            .collect()
    }

    async fn download(&self, order: &mut Order, key: Sensitive) -> Result<IssuedCertificate, AcmeError> {
        let chain = order
            .certificate()
            .await
            .map_err(from_library)?
            .unwrap_or_default();
        let problem = match inspect(CertificatePem { chain, key }) {
            Ok(issued) if !issued.hosts.contains(&self.record.name) => "it is for another host".to_owned(),
            Ok(issued) if issued.not_after <= system_now() => {
                "it has expired; check the leader's clock".to_owned()
            }
            Ok(issued) => return Ok(issued),
            Err(problem) => problem.to_string(),
        };
        Err(Refused.error(
            Other,
            format!("the CA returned an unusable certificate: {problem}"),
        ))
    }

    /// Returns the reason why an order is invalid. It fetches the order anew, because the library caches challenges.
    async fn explain(&self, url: &str) -> Result<AcmeError, AcmeError> {
        let account = self.session.account().await?;
        let mut order = account.order(url.to_owned()).await.map_err(from_library)?;
        let mut problem = order.state().error.clone();
        if let Some(authorization) = order.authorizations().next().await {
            let challenges = &authorization.map_err(from_library)?.challenges;
            problem = challenges
                .iter()
                .find_map(|challenge| challenge.error.clone())
                .or(problem);
        }
        Ok(match problem {
            Some(problem) => diagnose(&self.context.store.state(), &self.record.name, &problem).await,
            None => Refused.error(Other, "the order expired, or the CA cancelled it"),
        })
    }

    async fn save_order(&mut self, order: &AcmeOrder) -> Result<(), AcmeError> {
        if order_of(&self.record) != Some(order) {
            self.update("order", |record| {
                record.acme.get_or_insert_default().order = Some(order.clone())
            })
            .await;
            let saved = self.context.store.state().certificate(&self.record.name).cloned();
            self.record = saved
                .filter(|saved| order_of(saved) == Some(order))
                .ok_or_else(superseded)?;
        }
        Ok(())
    }

    /// Edits the stored record, unless another writer has changed its certificate, its order or the settings.
    async fn update(&self, verb: &str, edit: impl Fn(&mut Certificate) + Sync) {
        let host = &self.record.name;
        commit(&self.context.store, &format!("cert {verb} {host}"), |state| {
            let mut transaction = Transaction::new();
            if let Some(stored) = state.certificate(host)
                && let Some(ingress) = state.ingress()
                && self.session.is_current(state)
                && stored.acme.is_some()
                && stored.issued == self.record.issued
                && order_of(stored) == order_of(&self.record)
            {
                let mut record = Certificate::clone(stored);
                edit(&mut record);
                transaction.rely_on(ingress.clone()).put(record);
            }
            transaction
        })
        .await;
    }
}

/// Makes an error keep the stored order, until that times out.
fn as_transient(error: AcmeError) -> AcmeError {
    AcmeError {
        kind: Transient,
        ..error
    }
}

fn order_of(record: &Certificate) -> Option<&AcmeOrder> {
    record.acme.as_ref()?.order.as_ref()
}

fn signing_request(host: &str, key: &Sensitive) -> Result<CertificateSigningRequest, rcgen::Error> {
    let mut params = CertificateParams::new([host.to_owned()])?;
    params.distinguished_name = DistinguishedName::new();
    params.serialize_request(&KeyPair::from_pem(&key.0)?)
}

/// Waits for all proxies, because the CA may connect to any of them.
async fn wait_for_proxies(confirmations: impl Fn() -> Vec<bool>) -> Result<(), AcmeError> {
    let started = Instant::now();
    loop {
        let (confirmed, is_late) = (confirmations(), started.elapsed() >= PROXY_TIMEOUT);
        if confirmed.contains(&true) && (is_late || !confirmed.contains(&false)) {
            return Ok(());
        }
        if is_late {
            return Err(Transient.error(NoProxy, "no proxy confirmed that it serves the challenge"));
        }
        sleep(POLL_MIN).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn validation_waits_for_all_proxies_and_then_settles_for_one() {
        let wait = |confirmed: &'static [bool]| wait_for_proxies(move || confirmed.to_vec());
        assert_eq!(wait(&[true, true]).now_or_never(), Some(Ok(())));
        assert_eq!(wait(&[true, false]).now_or_never(), None);
        assert_eq!(wait(&[true, false]).await, Ok(()));
        assert_eq!(wait(&[false]).await.unwrap_err().cause, NoProxy);
        assert_eq!(wait(&[]).await.unwrap_err().cause, NoProxy);
    }
}
