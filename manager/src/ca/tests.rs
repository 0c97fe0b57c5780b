use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    SanType,
};
use shoal_core::ids::IdSource;
use shoal_core::state::{Change, Group, Proposal, State};
use shoal_identity::{Identity, JoinToken, MembershipState, PrivateKey, Role, Subject};
use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, RequestId};
use shoal_proto::object::Cause;
use shoal_proto::object::cluster::{Cluster, Restore};
use shoal_proto::object::node::NodeRole;
use shoal_proto::time::Timestamp;

use super::{
    AdmissionError, AdmissionRequest, Authority, CSR_MAX_BYTES, CsrError, PublicKey, RateLimiter,
    Reconnection, TokenError, TooManyTokens, add_one_use_token, admit, membership_state, one_use_token,
    renew, reusable_token, rotate_token, token_for_request,
};

const NOW: Timestamp = Timestamp::from_ms(1_800_000_000_000);
const DAY_MS: u64 = 24 * 3_600_000;

struct CaFixture {
    state: State,
    authority: Authority,
    ids: IdSource,
    index: u64,
}

impl CaFixture {
    fn new() -> Self {
        let mut ids = IdSource::from_seed(1);
        let id = ids.cluster(NOW);
        let authority = Authority::create(id, NOW).unwrap();
        let cluster = Cluster {
            last_raft_id: 1,
            ..Cluster::new(id, 1, authority.to_state())
        };
        let mut fixture = Self {
            state: State::default(),
            authority,
            ids,
            index: 0,
        };
        let mut group = Group::new();
        group.put(cluster);
        fixture.write(group);
        fixture
    }

    fn write(&mut self, group: Group) {
        self.index += 1;
        let applied = self
            .state
            .apply(self.index, &Proposal::new(NOW, Cause::default(), vec![group]));
        assert!(
            applied.results.iter().all(|result| result.is_ok()),
            "{:?}",
            applied.results
        );
    }

    fn change(&mut self, change: impl FnOnce(&mut Cluster)) {
        let mut cluster = self.cluster();
        change(&mut cluster);
        let mut group = Group::new();
        group.put(cluster);
        self.write(group);
    }

    fn cluster(&self) -> Cluster {
        Cluster::clone(self.state.cluster().unwrap())
    }

    fn token(&self, role: Role) -> JoinToken {
        reusable_token(&self.authority, &self.cluster(), role)
    }

    fn admit(&mut self, request: &AdmissionRequest, now: Timestamp) -> Result<Identity, AdmissionError> {
        let admission = admit(&self.state, &self.authority, request, &mut self.ids, now)?;
        if !admission.group.is_empty() {
            self.write(admission.group);
        }
        Ok(admission.identity)
    }
}

fn admission_request(token: Option<JoinToken>, key: &str) -> AdmissionRequest {
    AdmissionRequest {
        token,
        key: Digest::of(key.as_bytes()),
        caller: None,
        address: None,
        hostname: "host".to_owned(),
        machine: None,
        labels: BTreeMap::new(),
        clock: NOW,
        level: shoal_proto::level::CURRENT,
        reconnection: None,
    }
}

#[test]
fn each_token_admits_its_own_role_and_no_other() {
    let mut fixture = CaFixture::new();
    for role in Role::ALL {
        let token = fixture.token(role);
        let identity = fixture
            .admit(&admission_request(Some(token), role.as_str()), NOW)
            .unwrap();
        assert_eq!(identity.role(), role);
    }
    // The worker secret is not valid in a token that claims the manager role.
    let worker = fixture.token(Role::Worker);
    let forged = JoinToken::new(worker.root(), Role::Manager, *worker.secret());
    let error = fixture
        .admit(&admission_request(Some(forged), "forged"), NOW)
        .unwrap_err();
    assert_eq!(error, AdmissionError::Token(TokenError::Invalid(Role::Manager)));
}

#[test]
fn worker_token_with_a_manager_certificate_admits_a_worker() {
    let mut fixture = CaFixture::new();
    let manager = fixture.token(Role::Manager);
    let previous = fixture
        .admit(&admission_request(Some(manager), "manager key"), NOW)
        .unwrap();
    let worker = fixture.token(Role::Worker);
    let again = AdmissionRequest {
        caller: Some(previous),
        ..admission_request(Some(worker), "agent key")
    };
    let got = fixture.admit(&again, NOW).unwrap();
    assert_eq!(got.subject, Subject::Worker(previous.node().unwrap()));
}

#[test]
fn rotation_invalidates_the_old_token() {
    let mut fixture = CaFixture::new();
    let old = fixture.token(Role::Worker);
    fixture.change(|cluster| cluster.tokens.worker += 1);
    let error = fixture
        .admit(&admission_request(Some(old), "a"), NOW)
        .unwrap_err();
    assert_eq!(error, AdmissionError::Token(TokenError::Invalid(Role::Worker)));
    assert!(
        error.to_string().contains("shoal cluster join-token worker"),
        "{error}"
    );
    let new = fixture.token(Role::Worker);
    fixture.admit(&admission_request(Some(new), "a"), NOW).unwrap();
}

#[test]
fn rejects_a_token_of_another_cluster() {
    let mut fixture = CaFixture::new();
    let foreign = CaFixture::new().token(Role::Worker);
    let error = fixture
        .admit(&admission_request(Some(foreign), "a"), NOW)
        .unwrap_err();
    assert_eq!(
        error,
        AdmissionError::Token(TokenError::OtherCluster(Role::Worker))
    );
}

#[test]
fn a_one_use_token_admits_one_key_and_the_same_key_again() {
    let mut fixture = CaFixture::new();
    let (token, stored) = one_use_token(&fixture.authority, Role::Manager, None, NOW + DAY_MS);
    fixture.change(|cluster| cluster.one_use_tokens.push(stored));
    let first = fixture
        .admit(&admission_request(Some(token.clone()), "a"), NOW)
        .unwrap();
    assert_eq!(
        fixture.admit(&admission_request(Some(token.clone()), "a"), NOW),
        Ok(first)
    );
    let reused = fixture
        .admit(&admission_request(Some(token), "b"), NOW + 2_000)
        .unwrap_err();
    let (role, ago_s) = (Role::Manager, 2);
    assert_eq!(reused, AdmissionError::Token(TokenError::Used { role, ago_s }));
    assert!(
        reused.to_string().contains("join-token manager --one-use"),
        "{reused}"
    );
}

#[test]
fn rotation_revokes_the_roles_one_use_tokens() {
    let mut fixture = CaFixture::new();
    let tokens = [Role::Worker, Role::Operator].map(|role| {
        let (token, fresh) = one_use_token(&fixture.authority, role, None, NOW + DAY_MS);
        fixture.change(|cluster| add_one_use_token(cluster, fresh, NOW).unwrap());
        token
    });
    fixture.change(|cluster| rotate_token(cluster, Role::Worker));
    let [worker, operator] = tokens;
    let error = fixture
        .admit(&admission_request(Some(worker), "a"), NOW)
        .unwrap_err();
    assert_eq!(error, AdmissionError::Token(TokenError::Invalid(Role::Worker)));
    fixture
        .admit(&admission_request(Some(operator), "b"), NOW)
        .unwrap();
}

#[test]
fn one_use_tokens_are_bounded() {
    let mut fixture = CaFixture::new();
    let open = |fixture: &mut CaFixture, until: Timestamp, now: Timestamp| {
        let (_, fresh) = one_use_token(&fixture.authority, Role::Worker, None, until);
        let mut cluster = fixture.cluster();
        let opened = add_one_use_token(&mut cluster, fresh, now);
        fixture.change(|stored| stored.one_use_tokens = cluster.one_use_tokens);
        opened
    };
    for round in 0..3 {
        let now = NOW + round * DAY_MS;
        for _ in 0..100 {
            open(&mut fixture, now + 1_000, now).unwrap();
        }
        assert_eq!(open(&mut fixture, now + 1_000, now), Err(TooManyTokens));
    }
    assert!(fixture.cluster().one_use_tokens.len() <= 200);
}

#[test]
fn a_repeated_request_gets_the_same_one_use_token() {
    let fixture = CaFixture::new();
    let request = |number: u128| RequestId::new(NOW, number);
    let token = |number| token_for_request(&fixture.authority, Role::Worker, request(number));
    assert_eq!(token(1), token(1));
    assert_ne!(token(1), token(2));
}

#[test]
fn expired_token_error_includes_its_age() {
    let mut fixture = CaFixture::new();
    let (token, stored) = one_use_token(&fixture.authority, Role::Worker, None, NOW);
    fixture.change(|cluster| cluster.one_use_tokens.push(stored));
    let late = AdmissionRequest {
        clock: NOW + 5_000,
        ..admission_request(Some(token), "a")
    };
    let error = fixture.admit(&late, NOW + 5_000).unwrap_err();
    assert_eq!(
        error,
        AdmissionError::Token(TokenError::Expired {
            role: Role::Worker,
            ago_s: 5
        })
    );
}

#[test]
fn a_promotion_token_is_for_its_node_only() {
    let mut fixture = CaFixture::new();
    let worker = fixture.token(Role::Worker);
    let intended = fixture
        .admit(&admission_request(Some(worker.clone()), "a"), NOW)
        .unwrap();
    let other = fixture.admit(&admission_request(Some(worker), "b"), NOW).unwrap();
    let (token, stored) = one_use_token(&fixture.authority, Role::Manager, intended.node(), NOW + DAY_MS);
    fixture.change(|cluster| cluster.one_use_tokens.push(stored));
    let stolen = AdmissionRequest {
        caller: Some(other),
        ..admission_request(Some(token.clone()), "c")
    };
    assert_eq!(
        fixture.admit(&stolen, NOW).unwrap_err(),
        AdmissionError::OtherNode(intended.node().unwrap())
    );
    let right = AdmissionRequest {
        caller: Some(intended),
        ..admission_request(Some(token), "d")
    };
    let got = fixture.admit(&right, NOW).unwrap();
    assert_eq!(got.subject, Subject::Manager(intended.node().unwrap()));
    assert_eq!(
        fixture.state.node(intended.node().unwrap()).unwrap().plan.role,
        NodeRole::Worker
    );
}

#[test]
fn retry_with_the_same_key_returns_the_same_node() {
    let mut fixture = CaFixture::new();
    let token = fixture.token(Role::Worker);
    let first = fixture
        .admit(&admission_request(Some(token.clone()), "a"), NOW)
        .unwrap();
    assert_eq!(
        fixture
            .admit(&admission_request(Some(token.clone()), "a"), NOW)
            .unwrap(),
        first
    );
    assert_ne!(
        fixture.admit(&admission_request(Some(token), "b"), NOW).unwrap(),
        first
    );
    assert_eq!(fixture.state.nodes().count(), 2);
}

#[test]
fn only_a_managers_own_agent_joins_without_a_token() {
    let mut fixture = CaFixture::new();
    assert_eq!(
        fixture.admit(&admission_request(None, "a"), NOW).unwrap_err(),
        AdmissionError::TokenRequired
    );
    let manager = fixture.token(Role::Manager);
    let manager = fixture
        .admit(&admission_request(Some(manager), "m"), NOW)
        .unwrap();
    let agent = fixture
        .admit(
            &AdmissionRequest {
                caller: Some(manager),
                ..admission_request(None, "a")
            },
            NOW,
        )
        .unwrap();
    assert_eq!(agent.subject, Subject::Worker(manager.node().unwrap()));
    let more = AdmissionRequest {
        caller: Some(agent),
        ..admission_request(None, "x")
    };
    assert_eq!(
        fixture.admit(&more, NOW).unwrap_err(),
        AdmissionError::TokenRequired
    );
}

#[test]
fn warns_about_duplicate_hosts_and_clock_skew() {
    let mut fixture = CaFixture::new();
    let token = fixture.token(Role::Worker);
    let machine = Some(Digest::of(b"machine"));
    let first = AdmissionRequest {
        machine,
        ..admission_request(Some(token.clone()), "a")
    };
    let first = fixture.admit(&first, NOW).unwrap();
    let twin = AdmissionRequest {
        machine,
        clock: NOW + 61_000,
        ..admission_request(Some(token.clone()), "b")
    };
    let admission = admit(&fixture.state, &fixture.authority, &twin, &mut fixture.ids, NOW).unwrap();
    let text = admission.warnings.join("\n");
    assert!(
        text.contains(&*first.subject.id()) && text.contains("hostname host"),
        "{text}"
    );
    assert!(
        text.contains("machine-id") && text.contains("61 s ahead"),
        "{text}"
    );
    let far = AdmissionRequest {
        clock: Timestamp::from_ms(NOW.as_ms() - 2 * 3_600_000),
        ..admission_request(Some(token), "c")
    };
    assert_eq!(
        fixture.admit(&far, NOW).unwrap_err(),
        AdmissionError::ClockBehind { behind_s: 7_200 }
    );
}

#[test]
fn ignores_all_csr_fields_but_the_key() {
    let fixture = CaFixture::new();
    let pair = KeyPair::generate().unwrap();
    let mut hostile = CertificateParams::new(vec!["*".to_owned(), "manager.example".to_owned()]).unwrap();
    hostile.distinguished_name = DistinguishedName::new();
    hostile
        .distinguished_name
        .push(DnType::OrganizationName, "another cluster");
    hostile
        .distinguished_name
        .push(DnType::OrganizationalUnitName, "manager");
    hostile
        .distinguished_name
        .push(DnType::CommonName, "n0000000000000000000000000");
    hostile
        .subject_alt_names
        .push(SanType::IpAddress("0.0.0.0".parse().unwrap()));
    hostile.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning];
    hostile.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let request = hostile.serialize_request(&pair).unwrap();
    let key = PublicKey::from_csr(request.der()).unwrap();
    let identity = Identity {
        cluster: fixture.cluster().id,
        subject: Subject::Worker(IdSource::from_seed(5).node(NOW)),
    };
    let signed = fixture.authority.sign(&key, &identity, NOW, DAY_MS).unwrap();
    assert_eq!(signed.identity(), identity);
    assert_eq!(signed.key(), key.digest());
    let text = String::from_utf8_lossy(signed.der()).into_owned();
    assert!(!text.contains("example") && !text.contains("another cluster"));
    let (_, parsed) = x509_parser::parse_x509_certificate(signed.der()).unwrap();
    assert!(!parsed.is_ca() && parsed.subject_alternative_name().unwrap().is_none());
    assert_eq!(signed.not_before().as_ms(), NOW.as_ms() - 3_600_000);
    assert_eq!(signed.renew_at().as_ms(), NOW.as_ms() + DAY_MS / 2);
}

#[test]
fn rejects_invalid_csrs() {
    let good = PrivateKey::generate().unwrap().signing_request().unwrap();
    let mut broken = good.clone();
    *broken.last_mut().unwrap() ^= 1;
    assert_eq!(PublicKey::from_csr(&broken).unwrap_err(), CsrError::BadSignature);
    assert_eq!(PublicKey::from_csr(&good[1..]).unwrap_err(), CsrError::Encoding);
    assert_eq!(
        PublicKey::from_csr(&vec![0; CSR_MAX_BYTES + 1]).unwrap_err(),
        CsrError::TooLong(4_097)
    );
    let other = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
    let other = CertificateParams::default().serialize_request(&other).unwrap();
    assert_eq!(PublicKey::from_csr(other.der()).unwrap_err(), CsrError::KeyType);
    let edwards = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let edwards = CertificateParams::default().serialize_request(&edwards).unwrap();
    assert_eq!(PublicKey::from_csr(edwards.der()).unwrap_err(), CsrError::KeyType);
}

#[test]
fn tokens_are_derived_and_not_stored() {
    let fixture = CaFixture::new();
    let token = fixture.token(Role::Worker).reveal();
    let secret = token.rsplit('-').next().unwrap();
    let snapshot = fixture.state.to_snapshot().unwrap();
    assert!(
        !snapshot
            .windows(secret.len())
            .any(|window| window == secret.as_bytes())
    );
    let again = Authority::from_state(&fixture.cluster().ca).unwrap();
    assert_eq!(
        *reusable_token(&again, &fixture.cluster(), Role::Worker).reveal(),
        *token
    );
}

#[test]
fn rejects_a_corrupt_stored_authority() {
    let intact = CaFixture::new().cluster().ca.clone();
    let (mut root, mut key) = (intact.clone(), intact);
    root.certificate_pem.truncate(100);
    key.key_pem.truncate(100);
    assert!(Authority::from_state(&root).is_err() && Authority::from_state(&key).is_err());
}

#[test]
fn membership_follows_the_recorded_key() {
    let mut fixture = CaFixture::new();
    let token = fixture.token(Role::Manager);
    let manager = fixture.admit(&admission_request(Some(token), "a"), NOW).unwrap();
    let key = Digest::of(b"a");
    assert_eq!(
        membership_state(&fixture.state, &manager, &key),
        MembershipState::Current
    );
    assert_eq!(
        membership_state(&fixture.state, &manager, &Digest::of(b"b")),
        MembershipState::Superseded
    );
    let node = fixture.state.node(manager.node().unwrap()).unwrap().clone();
    // The manager's key is not valid for the worker identity of the same node.
    let as_worker = Identity {
        subject: Subject::Worker(node.id),
        ..manager
    };
    assert_eq!(
        membership_state(&fixture.state, &as_worker, &key),
        MembershipState::Superseded
    );
    let mut group = Group::new();
    group.delete(node.clone());
    let mut cluster = fixture.cluster();
    cluster.removed_nodes.push((node.id, NOW));
    group.change(Change::Put(cluster.into()));
    fixture.write(group);
    assert_eq!(
        membership_state(&fixture.state, &manager, &key),
        MembershipState::Removed
    );
}

#[test]
fn renewal_writes_only_when_the_key_changes() {
    let mut fixture = CaFixture::new();
    let token = fixture.token(Role::Worker);
    let worker = fixture.admit(&admission_request(Some(token), "a"), NOW).unwrap();
    let held = |key: &[u8]| super::HeldCredentials {
        key: Digest::of(key),
        roots: None,
        presented_key: Some(Digest::of(b"a")),
    };
    let same = renew(&fixture.state, &worker, held(b"a"), NOW, NOW).unwrap();
    assert!(same.group.is_empty());
    let new = renew(&fixture.state, &worker, held(b"b"), NOW, NOW).unwrap();
    fixture.write(new.group);
    let late = renew(&fixture.state, &worker, held(b"c"), NOW, NOW).unwrap_err();
    assert_eq!(late, AdmissionError::StaleKey(worker.node().unwrap()));
    assert_eq!(
        membership_state(&fixture.state, &worker, &Digest::of(b"b")),
        MembershipState::Current
    );
    assert_eq!(
        membership_state(&fixture.state, &worker, &Digest::of(b"a")),
        MembershipState::Superseded
    );
}

#[test]
fn rate_limits_per_source_and_globally() {
    let start = Instant::now();
    let limit = RateLimiter::new(10, start);
    let source = Some("10.0.0.1".parse().unwrap());
    let admitted = (0..100)
        .filter(|_| limit.try_acquire(source, start).is_ok())
        .count();
    assert_eq!(admitted, 30);
    limit
        .try_acquire(Some("10.0.0.2".parse().unwrap()), start)
        .unwrap();
    limit.try_acquire(source, start + Duration::from_secs(2)).unwrap();
    let many = (0..10_000_u32)
        .filter(|n| {
            limit
                .try_acquire(Some(std::net::Ipv4Addr::from(*n).into()), start)
                .is_ok()
        })
        .count();
    assert!(many < 200, "{many}");
}

#[test]
fn a_manager_below_the_clusters_level_is_refused_and_an_agent_is_not() {
    let mut fixture = CaFixture::new();
    fixture.change(|cluster| cluster.level = 2);
    let old = |fixture: &CaFixture, role| AdmissionRequest {
        level: 1,
        ..admission_request(Some(fixture.token(role)), "old")
    };
    let error = fixture.admit(&old(&fixture, Role::Manager), NOW);
    assert_eq!(error, Err(AdmissionError::ManagerTooOld { level: 2 }));
    fixture.admit(&old(&fixture, Role::Worker), NOW).unwrap();
}

#[test]
fn a_reconnecting_agent_keeps_its_node_and_cannot_take_another() {
    let mut fixture = CaFixture::new();
    let token = fixture.token(Role::Worker);
    let known = fixture
        .admit(&admission_request(Some(token.clone()), "known"), NOW)
        .unwrap()
        .node()
        .unwrap();
    let (earlier, later, removed) = (
        NodeId::new(Timestamp::ZERO, 1),
        NodeId::new(NOW + 5, 2),
        NodeId::new(NOW + 5, 3),
    );
    let reconnect = |fixture: &mut CaFixture, node, key, has_manager| {
        let request = AdmissionRequest {
            reconnection: Some(Reconnection { node, has_manager }),
            ..admission_request(Some(token.clone()), key)
        };
        fixture.admit(&request, NOW).map(|identity| identity.node())
    };
    assert_eq!(reconnect(&mut fixture, known, "known", false), Ok(Some(known)));
    assert_eq!(
        reconnect(&mut fixture, known, "thief", false),
        Err(AdmissionError::NotReconnectable(known))
    );
    assert_eq!(
        reconnect(&mut fixture, known, "known", true),
        Err(AdmissionError::FormerManager)
    );
    assert_eq!(
        reconnect(&mut fixture, later, "later", false),
        Err(AdmissionError::NotReconnectable(later))
    );

    fixture.change(|cluster| {
        cluster.removed_nodes.push((removed, NOW));
        cluster.restore = Some(Restore {
            backup_at: NOW + 1,
            restored_at: NOW + 9,
            paused: true,
        });
    });
    assert_eq!(reconnect(&mut fixture, later, "later", false), Ok(Some(later)));
    for node in [earlier, removed] {
        assert_eq!(
            reconnect(&mut fixture, node, "other", false),
            Err(AdmissionError::NotReconnectable(node))
        );
    }
}

#[test]
fn a_clone_of_a_live_node_gets_no_identity_until_it_has_its_own_machine_id() {
    let mut fixture = CaFixture::new();
    let token = fixture.token(Role::Manager);
    let host = |key: &str, address: [u8; 4], machine: &[u8]| AdmissionRequest {
        address: Some(address.into()),
        machine: Some(Digest::of(machine)),
        ..admission_request(Some(token.clone()), key)
    };
    fixture.admit(&host("a", [10, 0, 0, 1], b"one"), NOW).unwrap();
    let mut original = shoal_proto::object::node::Node::clone(fixture.state.nodes().next().unwrap());
    original.status.state = shoal_proto::object::node::NodeState::Ready;
    let mut group = Group::new();
    group.change(shoal_core::state::Change::NodeStatus {
        node: original.id,
        status: original.status.into(),
    });
    fixture.write(group);
    let error = fixture.admit(&host("b", [10, 0, 0, 2], b"one"), NOW).unwrap_err();
    assert!(matches!(error, AdmissionError::ClonedHost(_)), "{error}");
    fixture.admit(&host("b", [10, 0, 0, 2], b"two"), NOW).unwrap();
}
