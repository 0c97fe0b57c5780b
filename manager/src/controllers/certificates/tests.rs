//! Tests of the controller in a real manager, against a scripted CA on a loopback port. No proxy runs, so each test
//! sets the outcome of the validation. The cluster tests use Pebble.

use std::sync::{Mutex, MutexGuard};

use axum::response::{IntoResponse, Response};
use data_encoding::BASE64URL_NOPAD;
use http::{StatusCode, Uri};
use rcgen::{CertificateParams, CertificateSigningRequestParams, Issuer, KeyPair};
use serde_json::{Value, json};
use shoal_core::ops::service::revise;
use shoal_core::ops::{PlanContext, ingress};
use shoal_core::state::Transaction;
use shoal_proto::object::certificate::{AcmeFailure, AcmeFailureCause, AcmeProgress, Certificate};
use shoal_proto::object::ingress::Ingress;
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::spec::route::Route;

use super::*;
use crate::commit::WriteContext;
use crate::raft::tests::bed::eventually;
use crate::tests::fixture::TestManager;

const HOST: &str = "shop.example.test";

#[derive(Default)]
struct FakeCa {
    url: String,
    order_status: &'static str,
    chain: String,
    /// The status and the problem type of the response to the next request that concerns an order.
    next_error: Option<(u16, &'static str)>,
    /// The number of requests for the certificate that still get the status 404.
    lagging_downloads: u32,
    poll_delay_s: u32,
    requests: Vec<(String, Value)>,
}

impl FakeCa {
    fn respond(&mut self, path: &str, body: &str) -> Response {
        let signed: Value = serde_json::from_str(body).unwrap_or_default();
        let payload: Value = serde_json::from_slice(&decode(&signed["payload"])).unwrap_or_default();
        let error = self.next_error.take_if(|_| path.ends_with("order"));
        let (status, body) = match error.or(payload.get("replaces").map(|_| (409, "alreadyReplaced"))) {
            Some((status, kind)) => (status, json!({"type": kind}).to_string()),
            None if path == "/chain" && self.lagging_downloads > 0 => {
                self.lagging_downloads -= 1;
                (404, json!({"type": "malformed"}).to_string())
            }
            None if path == "/chain" => (200, self.chain.clone()),
            None => (200, self.resource(path, &payload).to_string()),
        };
        self.requests.push((path.to_owned(), payload));
        let location = format!("{}{}", self.url, path.replace("new-", ""));
        let retry_after = if status == 429 { 7_200 } else { self.poll_delay_s }.to_string();
        let headers = [
            ("replay-nonce", "n"),
            ("location", &location),
            ("retry-after", &retry_after),
        ];
        (StatusCode::from_u16(status).unwrap(), headers, body).into_response()
    }

    fn resource(&mut self, path: &str, payload: &Value) -> Value {
        if path == "/finalize" {
            let mut request =
                CertificateSigningRequestParams::from_der(&decode(&payload["csr"]).into()).unwrap();
            request.params.use_authority_key_identifier_extension = true;
            let issuer = Issuer::new(
                CertificateParams::default(),
                KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
            );
            (self.chain, self.order_status) = (request.signed_by(&issuer).unwrap().pem(), "processing");
        }
        let (url, status) = (|name| format!("{}/{name}", self.url), self.order_status);
        match path {
            "/directory" => json!({
                "newNonce": url("nonce"), "newAccount": url("new-account"),
                "newOrder": url("new-order"), "renewalInfo": url("ari"),
            }),
            "/new-order" | "/order" | "/finalize" => json!({
                "status": status, "authorizations": [url("authorization")],
                "finalize": url("finalize"), "certificate": url("chain"),
            }),
            "/authorization" => json!({
                "status": status, "identifier": {"type": "dns", "value": HOST},
                "challenges": [{
                    "type": "http-01", "url": url("challenge"), "token": "token", "status": status,
                    "error": {"type": "urn:ietf:params:acme:error:dns", "detail": "NXDOMAIN"},
                }],
            }),
            _ if path.starts_with("/ari/") => json!({
                "suggestedWindow": {"start": "2020-01-01T00:00:00Z", "end": "2020-01-02T00:00:00Z"},
            }),
            _ => json!({"status": "valid"}),
        }
    }
}

fn decode(field: &Value) -> Vec<u8> {
    BASE64URL_NOPAD
        .decode(field.as_str().unwrap_or_default().as_bytes())
        .unwrap()
}

struct AcmeBed {
    fixture: TestManager,
    ca: Arc<Mutex<FakeCa>>,
}

impl AcmeBed {
    /// Starts a cluster with one route and with ACME enabled.
    async fn start(order_status: &'static str, next_error: Option<(u16, &'static str)>) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let ca = Arc::new(Mutex::new(FakeCa {
            url,
            order_status,
            next_error,
            ..FakeCa::default()
        }));
        let bed = Self {
            fixture: TestManager::init().await,
            ca: ca.clone(),
        };
        let handler =
            move |uri: Uri, body: String| std::future::ready(ca.lock().unwrap().respond(uri.path(), &body));
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(handler)).into_future());
        bed.enable("first@example.test").await;
        let mut spec = ServiceSpec {
            name: "web".to_owned(),
            settings: Default::default(),
            template: Default::default(),
        };
        spec.template.container.image = "nginx:1.27".to_owned();
        spec.settings.routes.push(Route::new(HOST, 80));
        let mut plan = |planning: &mut PlanContext<'_>| {
            Ok(
                revise::create(&mut planning.revise_as("test"), spec.clone(), None)
                    .unwrap()
                    .transaction,
            )
        };
        let context = WriteContext::for_leader(bed.store(), "test".to_owned());
        bed.store().write(&context, None, &mut plan).await.unwrap();
        bed
    }

    fn store(&self) -> &Store {
        &self.fixture.manager.store
    }

    fn ca(&self) -> MutexGuard<'_, FakeCa> {
        self.ca.lock().unwrap()
    }

    fn payloads(&self, path: &str) -> Vec<Value> {
        let requests = self.ca().requests.clone().into_iter();
        requests
            .filter_map(|(to, payload)| (to == path).then_some(payload))
            .collect()
    }

    fn settings(&self, path: &str) -> AcmeSettings {
        AcmeSettings {
            directory: format!("{}{path}", self.ca().url),
            email: None,
            roots_pem: Some(rcgen::generate_simple_self_signed([]).unwrap().cert.pem()),
        }
    }

    /// Changes the settings, which cancels all jobs as a change of leader does.
    async fn enable(&self, email: &str) {
        commit(self.store(), "test", |state| {
            let mut ingress = state
                .ingress()
                .map(|stored| Ingress::clone(stored))
                .unwrap_or_default();
            ingress.settings.acme.insert(self.settings("/directory")).email = Some(email.to_owned());
            Transaction::new().put(ingress).clone()
        })
        .await;
    }

    fn progress(&self) -> AcmeProgress {
        self.store()
            .state()
            .certificate(HOST)
            .and_then(|record| record.acme.clone())
            .unwrap_or_default()
    }

    async fn failure(&self) -> AcmeFailure {
        eventually("the attempt fails", || self.progress().failure.is_some()).await;
        self.progress().failure.unwrap()
    }

    async fn finalized(&self) {
        eventually("the order is finalized", || {
            self.ca().order_status == "processing"
        })
        .await;
    }

    async fn issue(&self) {
        self.finalized().await;
        self.ca().order_status = "valid";
        eventually("the order ends", || self.progress().order.is_none()).await;
        let record = self.store().state().certificate(HOST).cloned().unwrap();
        assert_eq!(record.issued.as_ref().unwrap().pem.chain, self.ca().chain);
    }
}

#[tokio::test]
async fn one_order_survives_cancellations_and_an_outage() {
    let bed = AcmeBed::start("pending", None).await;
    let has_challenge = || {
        bed.progress()
            .order
            .is_some_and(|order| order.challenge.is_some())
    };
    eventually("the challenge is stored", has_challenge).await;
    bed.ca().order_status = "ready";
    bed.enable("second@example.test").await;
    bed.finalized().await;
    bed.ca().next_error = Some((503, "serverInternal"));
    assert_eq!(bed.failure().await.cause, AcmeFailureCause::CaUnreachable);
    bed.issue().await;
    assert_eq!(
        ["/new-order", "/finalize", "/challenge"].map(|path| bed.payloads(path).len()),
        [1, 1, 0]
    );
    assert_eq!(
        bed.payloads("/account")[1]["contact"][0],
        "mailto:second@example.test"
    );
}

#[tokio::test]
async fn lagging_ca_issues_one_certificate() {
    let bed = AcmeBed::start("ready", None).await;
    bed.finalized().await;
    bed.ca().lagging_downloads = 1;
    bed.issue().await;
    assert_eq!(
        ["/new-order", "/chain"].map(|path| bed.payloads(path).len()),
        [1, 2]
    );
}

#[tokio::test]
async fn poll_follows_retry_after() {
    let bed = AcmeBed::start("processing", None).await;
    bed.ca().poll_delay_s = 600;
    let failure = bed.failure().await;
    assert!(
        failure.retry_at > failure.since + 590_000 && bed.progress().order.is_some(),
        "{failure:?}"
    );
}

#[tokio::test]
async fn advice_starts_a_renewal_even_if_the_ca_refuses_the_replacement() {
    let bed = AcmeBed::start("ready", None).await;
    bed.issue().await;
    bed.ca().order_status = "ready";
    commit(bed.store(), "test", |state| {
        let mut record = Certificate::clone(state.certificate(HOST).unwrap());
        record.acme.as_mut().unwrap().check_at = Timestamp::ZERO;
        Transaction::new().put(record).clone()
    })
    .await;
    bed.issue().await;
    let orders = bed.payloads("/new-order");
    assert!(
        orders
            .iter()
            .map(|order| order["replaces"].is_string())
            .eq([false, true, false])
    );
}

#[tokio::test]
async fn forgotten_account_is_registered_again() {
    let bed = AcmeBed::start("ready", Some((400, "accountDoesNotExist"))).await;
    bed.issue().await;
    assert_eq!(bed.payloads("/new-account").len(), 2);
}

#[tokio::test]
async fn rate_limit_sets_the_next_attempt() {
    let bed = AcmeBed::start("ready", Some((429, "rateLimited"))).await;
    let failure = bed.failure().await;
    assert_eq!(failure.cause, AcmeFailureCause::RateLimited);
    assert_eq!(failure.retry_at, failure.since + 7_200_000);
    let renewal = ingress::order_certificate(&bed.store().state(), HOST, system_now());
    assert!(renewal.unwrap_err().to_string().contains("rate limit ends in"));
}

#[tokio::test]
async fn failed_validation_ends_the_order_with_its_cause() {
    let bed = AcmeBed::start("invalid", None).await;
    assert_eq!(bed.failure().await.cause, AcmeFailureCause::NoDnsRecord);
    assert_eq!(bed.progress().order, None);
}

#[tokio::test]
async fn directory_needs_https_and_the_acme_resources() {
    let bed = AcmeBed::start("ready", None).await;
    assert!(
        check_directory(&bed.settings("/directory"))
            .await
            .unwrap_err()
            .detail
            .contains("https://")
    );
    let error = AcmeTransport::open(&bed.settings("/other"), PollTimes::default())
        .await
        .err()
        .unwrap();
    assert!(error.detail.contains("is not an ACME directory"));
}
