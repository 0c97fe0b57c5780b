//! Tests for target selection and for certificate renewal against a fake manager over real TLS.
//!
//! A context is the operator's stored certificate and manager list. Connecting in `ConnectMode::Full` renews
//! the certificate once it is past half its lifetime.

use std::assert_matches;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use shoal_identity::{AcceptLimits, Certificate, IdentityDir, LiveCredentials, PrivateKey, Role, accept};
use shoal_proto::wire;
use shoal_proto::wire::ca_server::{Ca, CaServer};
use tokio::net::{TcpListener, TcpSocket};
use tonic::{Request, Response, Status};

use super::{ConnectTarget, dial_order, merge_managers, same_addresses, updated_managers};
use crate::api::tests::fixture::{DAY_MS, TestCa, manager, operator};
use crate::clock;
use crate::context::ContextStore;
use crate::exit::{self, Exit};

fn strings(all: &[&str]) -> Vec<String> {
    all.iter().map(|address| (*address).to_owned()).collect()
}

#[test]
fn tries_the_failed_manager_last() {
    let all = strings(&["a:1", "b:1", "c:1"]);
    for _ in 0..20 {
        let order = dial_order(all.clone(), Some("b:1"));
        assert_eq!(order.last().map(String::as_str), Some("b:1"));
        assert!(same_addresses(&order, &all));
    }
}

#[test]
fn keeps_the_connected_address_in_the_manager_list() {
    assert_eq!(merge_managers("a:1,b:1", Some("b:1")), ["a:1", "b:1"]);
    assert_eq!(
        merge_managers("a:1,b:1", Some("nat.example:1")),
        ["nat.example:1", "a:1", "b:1"]
    );
    assert_eq!(merge_managers("", Some("a:1")), ["a:1"]);
}

#[test]
fn falls_back_to_the_local_socket_without_a_home_directory() {
    let no_home = || Err(anyhow::anyhow!("no home directory is set"));
    match ConnectTarget::find_with_fallback(no_home(), None, None) {
        Ok(target) => assert_matches!(target, ConnectTarget::Socket(_)),
        Err(none) => assert!(none.to_string().starts_with("no cluster is configured"), "{none}"),
    }
    for (host, context) in [(Some("h1:4600"), None), (None, Some("prod"))] {
        let error = ConnectTarget::find_with_fallback(no_home(), host, context).unwrap_err();
        assert_eq!(error.to_string(), "no home directory is set");
    }
}

/// How the fake manager responds to a renewal request.
#[derive(Clone, Copy)]
enum RenewalBehavior {
    Renews,
    Refuses,
    Hangs,
}

/// A manager's certificate service, which counts the renewal requests.
#[derive(Clone)]
struct FakeCaServer {
    ca: Arc<TestCa>,
    behavior: RenewalBehavior,
    /// The operator's private key as DER, for which a renewal issues the new certificate.
    key: Arc<Mutex<Vec<u8>>>,
    renewals: Arc<AtomicUsize>,
}

#[tonic::async_trait]
impl Ca for FakeCaServer {
    async fn renew_certificate(
        &self,
        _request: Request<wire::RenewCertificateRequest>,
    ) -> Result<Response<wire::RenewCertificateResponse>, Status> {
        self.renewals.fetch_add(1, Ordering::Relaxed);
        match self.behavior {
            RenewalBehavior::Renews => {}
            RenewalBehavior::Refuses => return Err(Status::unavailable("no manager leads")),
            RenewalBehavior::Hangs => std::future::pending().await,
        }
        let key = PrivateKey::from_der(&self.key.lock().unwrap()).unwrap();
        let now = clock::now().as_ms();
        let fresh = self.ca.issue(operator(), key, now - DAY_MS, now + 90 * DAY_MS);
        Ok(Response::new(wire::RenewCertificateResponse {
            issued: Some(wire::Issued {
                certificate: fresh.certificate().der().to_vec(),
                roots: fresh.roots().to_pem(),
                ..wire::Issued::default()
            }),
            managers: strings(&["10.0.0.1:4600", "10.0.0.2:4600"]),
            warnings: Vec::new(),
        }))
    }

    async fn get_root_ca(
        &self,
        _request: Request<wire::GetRootCaRequest>,
    ) -> Result<Response<wire::GetRootCaResponse>, Status> {
        Err(Status::unimplemented("not used by these tests"))
    }

    async fn issue_certificate(
        &self,
        _request: Request<wire::IssueCertificateRequest>,
    ) -> Result<Response<wire::IssueCertificateResponse>, Status> {
        Err(Status::unimplemented("not used by these tests"))
    }

    async fn join_raft(
        &self,
        _request: Request<wire::JoinRaftRequest>,
    ) -> Result<Response<wire::JoinRaftResponse>, Status> {
        Err(Status::unimplemented("not used by these tests"))
    }

    async fn leave_raft(
        &self,
        _request: Request<wire::LeaveRaftRequest>,
    ) -> Result<Response<wire::LeaveRaftResponse>, Status> {
        Err(Status::unimplemented("not used by these tests"))
    }
}

/// A context with a certificate of a given age and remaining lifetime, and the fake manager it points to.
struct Workstation {
    dir: tempfile::TempDir,
    folder: IdentityDir,
    target: ConnectTarget,
    renewals: Arc<AtomicUsize>,
}

impl Workstation {
    /// Issues a certificate that is `age_ms` old and expires in `remaining_ms`, which may be negative.
    async fn new(behavior: RenewalBehavior, age_ms: u64, remaining_ms: i64) -> Self {
        let ca = Arc::new(TestCa::new());
        let now = clock::now().as_ms();
        // Start the fake manager.
        let serving = ca.issue(
            manager(),
            PrivateKey::generate().unwrap(),
            now - DAY_MS,
            now + DAY_MS,
        );
        let key = PrivateKey::generate().unwrap();
        let service = FakeCaServer {
            ca: Arc::clone(&ca),
            behavior,
            key: Arc::new(Mutex::new(key.to_der().to_vec())),
            renewals: Arc::default(),
        };
        let renewals = Arc::clone(&service.renewals);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let live = LiveCredentials::new(serving);
        let incoming = accept(
            listener,
            &live,
            AcceptLimits::default(),
            Arc::new(drop),
            std::future::pending(),
        );
        let server = tonic::transport::Server::builder().add_service(CaServer::new(service));
        tokio::spawn(server.serve_with_incoming(incoming));
        // Create the context `prod`, which points to it.
        let dir = tempfile::tempdir().unwrap();
        let folder = ContextStore::in_dir(dir.path()).folder("prod").unwrap();
        let credentials = ca.issue(
            operator(),
            key,
            now - age_ms,
            now.saturating_add_signed(remaining_ms),
        );
        folder.write_identity(&credentials, None, &[address]).unwrap();
        let target = ConnectTarget::Context {
            name: "prod".to_owned(),
            folder: folder.clone(),
            host_addresses: None,
        };
        Self {
            dir,
            folder,
            target,
            renewals,
        }
    }

    fn certificate(&self) -> Certificate {
        let credentials = self.folder.credentials(Role::Operator).unwrap().unwrap();
        credentials.certificate().clone()
    }

    fn files(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.folder.path()).unwrap();
        let mut files: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
        files.sort();
        files
    }
}

#[tokio::test]
async fn renews_a_certificate_past_half_its_lifetime() {
    let workstation = Workstation::new(RenewalBehavior::Renews, 60 * DAY_MS, 30 * DAY_MS as i64).await;
    let (before, files) = (workstation.certificate(), workstation.files());
    workstation
        .target
        .connect(None, super::ConnectMode::Full)
        .await
        .unwrap();
    let after = workstation.certificate();
    assert!(after.not_after() > before.not_after());
    assert_eq!(
        after.key(),
        before.key(),
        "renewal keeps the key, which identifies the holder"
    );
    // The certificate file was replaced, and no temporary file is left behind.
    assert_eq!(workstation.files(), files);
    let managers = workstation.folder.membership(None).unwrap().unwrap().managers;
    assert!(managers.contains(&"10.0.0.2:4600".to_owned()), "{managers:?}");
    // The new certificate is valid and is not renewed again.
    workstation
        .target
        .connect(None, super::ConnectMode::Full)
        .await
        .unwrap();
    assert_eq!(workstation.renewals.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn host_takes_several_addresses_and_fails_over() {
    let workstation = Workstation::new(RenewalBehavior::Renews, DAY_MS, 80 * DAY_MS as i64).await;
    let contexts = ContextStore::in_dir(workstation.dir.path());
    let find = |host: &str| ConnectTarget::find_in(&contexts, Some(host), Some("prod"));
    let managers = workstation.folder.membership(None).unwrap().unwrap().managers;
    // A socket that is bound and does not listen refuses connections.
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let (live, dead) = (managers[0].as_str(), closed.local_addr().unwrap());

    let target = find(&format!("{dead}, {live}")).unwrap();
    // The live manager is dialled last.
    let connection = target
        .connect(Some(live), super::ConnectMode::Full)
        .await
        .unwrap();
    assert_eq!(connection.address.as_deref(), Some(live));

    for invalid in ["", "a,", "a b", "a,unix:///b", "ssh://a,ssh://-b"] {
        assert_eq!(
            exit::from_error(&find(invalid).unwrap_err()),
            Exit::Usage,
            "{invalid:?}"
        );
    }
}

#[tokio::test]
async fn does_not_renew_a_recent_certificate() {
    let workstation = Workstation::new(RenewalBehavior::Renews, DAY_MS, 80 * DAY_MS as i64).await;
    let before = workstation.certificate();
    workstation
        .target
        .connect(None, super::ConnectMode::Full)
        .await
        .unwrap();
    assert_eq!(workstation.certificate(), before);
    assert_eq!(workstation.renewals.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn connects_when_renewal_fails_or_hangs() {
    for behavior in [RenewalBehavior::Refuses, RenewalBehavior::Hangs] {
        let workstation = Workstation::new(behavior, 60 * DAY_MS, 30 * DAY_MS as i64).await;
        let before = workstation.certificate();
        workstation
            .target
            .connect(None, super::ConnectMode::Full)
            .await
            .unwrap();
        assert_eq!(workstation.certificate(), before);
        assert_eq!(workstation.renewals.load(Ordering::Relaxed), 1);
    }
}

#[tokio::test]
async fn expired_certificate_error_has_age_and_remedy() {
    let workstation = Workstation::new(RenewalBehavior::Renews, 90 * DAY_MS, -3 * DAY_MS as i64).await;
    let Err(error) = workstation.target.connect(None, super::ConnectMode::Full).await else {
        panic!("connected with an expired certificate");
    };
    let text = error.to_string();
    for expected in [
        "context prod expired 3 days ago",
        "shoal context rm prod",
        "shoal operator token",
    ] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    assert_eq!(workstation.renewals.load(Ordering::Relaxed), 0);
}

#[test]
fn ssh_addresses_come_only_from_the_context() {
    let through_ssh = ["ssh://a".to_owned(), "ssh://b".to_owned()];
    assert_eq!(
        updated_managers(&through_ssh, "a:1,b:1", Some("ssh://a")),
        through_ssh
    );
    assert_eq!(
        updated_managers(&["a:1".to_owned()], "b:1,ssh://c", Some("ssh://a")),
        ["b:1"]
    );
}
