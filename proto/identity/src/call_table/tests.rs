//! Tests of the call table, which has one access rule per gRPC method. Most tests check every rule against
//! every kind of caller.
//!
//! The last argument of `authorize` returns the status of the caller's certificate in the cluster state:
//! `Current`, `Unknown` (not in this manager's state), `Removed`, or `Superseded` (its role was revoked or
//! its key replaced).

use std::assert_matches;
use std::collections::BTreeSet;
use std::path::Path;

use super::{ACCESS_RULES, AccessDenied, AllowedCallers, MembershipState, authorize, find_rule};
use crate::{Caller, Identity, Principal, Subject, Validity};
use shoal_proto::id::{ClusterId, NodeId, OperatorId};
use shoal_proto::object::operator::{Operator, OperatorRole, Rights};
use shoal_proto::time::Timestamp;

/// The kinds of callers to test against every rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CallerKind {
    Anonymous,
    Worker,
    Manager,
    /// An operator that joined with the shared token. It has no record, and is an admin.
    Operator,
    /// A process on the daemon's Unix socket.
    Local,
}

const CALLER_KINDS: [CallerKind; 5] = [
    CallerKind::Anonymous,
    CallerKind::Worker,
    CallerKind::Manager,
    CallerKind::Operator,
    CallerKind::Local,
];

/// Returns whether `kind` should be allowed to call `method`. Restates the access rules independently of the
/// table.
fn should_allow(method: &str, kind: CallerKind) -> bool {
    let (service, name) = method.trim_start_matches("/shoal.v1.").split_once('/').unwrap();
    match (service, name) {
        ("Ca", "GetRootCa" | "IssueCertificate") => true,
        ("Ca", "RenewCertificate") => matches!(
            kind,
            CallerKind::Worker | CallerKind::Manager | CallerKind::Operator
        ),
        ("Ca", "JoinRaft" | "LeaveRaft") | ("Raft" | "Audit", _) => kind == CallerKind::Manager,
        ("Control", _) => matches!(kind, CallerKind::Operator | CallerKind::Local),
        ("Dispatcher", _) => kind == CallerKind::Worker,
        ("Local", _) => kind == CallerKind::Local,
        _ => panic!("{method} belongs to a service without a rule"),
    }
}

/// Returns a direct caller of this kind. The ids are arbitrary.
fn caller(kind: CallerKind, validity: Validity) -> Caller {
    let now = Timestamp::from_ms(1);
    let member = |subject| {
        Principal::Member(Identity {
            cluster: ClusterId::new(now, 1),
            subject,
        })
    };
    let principal = match kind {
        CallerKind::Anonymous => Principal::Anonymous,
        CallerKind::Worker => member(Subject::Worker(NodeId::new(now, 2))),
        CallerKind::Manager => member(Subject::Manager(NodeId::new(now, 3))),
        CallerKind::Operator => member(Subject::Operator(OperatorId::new(now, 4))),
        CallerKind::Local => Principal::Local { uid: Some(0) },
    };
    Caller {
        signed_at: Default::default(),
        principal,
        key: None,
        validity,
        address: None,
        forwarded_by: None,
        unix_user: None,
        docker_socket: None,
        operator: None,
    }
}

/// Returns whether this kind of caller has a certificate.
fn is_member(kind: CallerKind) -> bool {
    matches!(
        kind,
        CallerKind::Worker | CallerKind::Manager | CallerKind::Operator
    )
}

/// Returns the gRPC paths of all methods in the `.proto` files.
fn declared_methods() -> BTreeSet<String> {
    let mut methods = BTreeSet::new();
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../shoal/v1");
    for entry in std::fs::read_dir(folder).unwrap() {
        let text = std::fs::read_to_string(entry.unwrap().path()).unwrap();
        let mut service = String::new();
        for line in text.lines() {
            let tokens: Vec<&str> = line.split_whitespace().collect();
            match tokens.as_slice() {
                ["service", name, ..] => service = (*name).to_owned(),
                ["rpc", rest, ..] => {
                    let name = rest.split('(').next().unwrap();
                    methods.insert(format!("/shoal.v1.{service}/{name}"));
                }
                _ => {}
            }
        }
    }
    methods
}

#[test]
fn rules_match_the_schema() {
    let table_methods: BTreeSet<String> = ACCESS_RULES.iter().map(|rule| rule.method.to_owned()).collect();
    assert_eq!(table_methods, declared_methods());
    assert!(table_methods.len() > 30, "the schema was read");
}

#[test]
fn rules_are_sorted() {
    assert!(
        ACCESS_RULES
            .windows(2)
            .all(|pair| pair[0].method < pair[1].method)
    );
    assert!(ACCESS_RULES.iter().all(|rule| find_rule(rule.method).is_some()));
}

#[test]
fn every_method_admits_exactly_its_callers() {
    for rule in ACCESS_RULES {
        for kind in CALLER_KINDS {
            let result = authorize(rule.method, &caller(kind, Validity::Valid), || {
                MembershipState::Current
            });
            assert_eq!(
                result.is_ok(),
                should_allow(rule.method, kind),
                "{} by {kind:?}",
                rule.method
            );
        }
    }
}

/// Returns the weakest role that should be allowed to call the `Control` method `name`. Restates the rules
/// independently of the table.
fn expected_role(name: &str) -> OperatorRole {
    let is_about = |nouns: &[&str]| nouns.iter().any(|noun| name.contains(noun));
    let is_read = name.starts_with("Get") || name.starts_with("List");
    match name {
        _ if is_about(&["Operator", "Audit", "Token", "BackupUrl"]) => OperatorRole::Admin,
        "AcceptBackups" | "ReadAccessLog" | "RestoreVolume" => OperatorRole::Deployer,
        _ if is_read => OperatorRole::Viewer,
        "DiagnoseNetwork" | "MeasureTasks" | "Simulate" | "Watch" | "WhoAmI" => OperatorRole::Viewer,
        "Exec" | "OpenTaskStream" | "RemoveVolume" | "StartBackup" | "SteerJob" | "UploadBlob" => {
            OperatorRole::Deployer
        }
        _ if is_about(&["Service", "Stack", "Secret", "Config", "Network", "Image"]) => {
            OperatorRole::Deployer
        }
        _ => OperatorRole::Admin,
    }
}

/// Returns a caller with a named operator's certificate. With a `role` of `None`, it has no record in the
/// state.
fn named_operator(role: Option<OperatorRole>, expires_at: Option<Timestamp>) -> Caller {
    let now = Timestamp::from_ms(1);
    let (cluster, id) = (ClusterId::new(now, 1), OperatorId::new(now, 4));
    let record = role.map(|role| Operator {
        expires_at,
        ..Operator::new(id, Rights::for_role(role))
    });
    let subject = Subject::NamedOperator(id);
    Caller {
        principal: Principal::Member(Identity { cluster, subject }),
        operator: record.map(Into::into),
        ..caller(CallerKind::Operator, Validity::Valid)
    }
}

/// Returns the path and the bare name of each method of the `Control` service.
fn control_methods() -> impl Iterator<Item = (&'static str, &'static str)> {
    let methods = ACCESS_RULES.iter().map(|rule| rule.method);
    methods.filter_map(|method| Some((method, method.strip_prefix("/shoal.v1.Control/")?)))
}

#[test]
fn every_method_admits_exactly_its_roles() {
    for (method, name) in control_methods() {
        for role in OperatorRole::ALL {
            let result = authorize(method, &named_operator(Some(role), None), || {
                MembershipState::Current
            });
            let needed = expected_role(name);
            let expected = if role >= needed {
                Ok(())
            } else {
                Err(AccessDenied::NeedsRole(needed))
            };
            assert_eq!(result, expected, "{name} by {role}");
        }
    }
}

#[test]
fn denies_a_named_operator_that_has_expired_or_has_no_record() {
    let expired = named_operator(Some(OperatorRole::Admin), Some(Timestamp::from_ms(1)));
    for (method, _) in control_methods() {
        let result = |caller: &Caller| authorize(method, caller, || MembershipState::Current);
        assert_eq!(result(&expired), Err(AccessDenied::AccessExpired));
        assert_eq!(result(&named_operator(None, None)), Err(AccessDenied::Unknown));
    }
}

#[test]
fn denies_a_method_without_a_rule() {
    for kind in CALLER_KINDS {
        let result = authorize(
            "/shoal.v1.Control/NotThere",
            &caller(kind, Validity::Valid),
            || MembershipState::Current,
        );
        assert_eq!(result, Err(AccessDenied::Unlisted));
    }
}

#[test]
fn expired_certificate_allows_only_renewal_and_raft() {
    for rule in ACCESS_RULES {
        for kind in CALLER_KINDS.into_iter().filter(|kind| is_member(*kind)) {
            let result = authorize(rule.method, &caller(kind, Validity::Expired), || {
                MembershipState::Current
            });
            // An expired certificate is trusted only for its recorded key, and an operator's key may not be
            // on record.
            let allowed = (rule.method == "/shoal.v1.Ca/RenewCertificate" && kind != CallerKind::Operator)
                || (rule.method.starts_with("/shoal.v1.Raft/") && kind == CallerKind::Manager)
                || rule.allow.contains(AllowedCallers::ANYONE);
            assert_eq!(result.is_ok(), allowed, "{} by an expired {kind:?}", rule.method);
        }
    }
}

#[test]
fn denies_an_expired_certificate_with_an_unknown_key() {
    for membership in [
        MembershipState::Unknown,
        MembershipState::Superseded,
        MembershipState::Removed,
    ] {
        for rule in ACCESS_RULES
            .iter()
            .filter(|rule| !rule.allow.contains(AllowedCallers::ANYONE))
        {
            for kind in CALLER_KINDS.into_iter().filter(|kind| is_member(*kind)) {
                let result = authorize(rule.method, &caller(kind, Validity::Expired), || membership);
                assert!(
                    result.is_err(),
                    "{} by an expired {kind:?} that is {membership:?}",
                    rule.method
                );
            }
        }
    }
}

#[test]
fn denies_a_removed_node() {
    for rule in ACCESS_RULES {
        for kind in [CallerKind::Worker, CallerKind::Manager] {
            let result = authorize(rule.method, &caller(kind, Validity::Valid), || {
                MembershipState::Removed
            });
            assert_matches!(
                result,
                Err(AccessDenied::Removed | AccessDenied::Role),
                "{} by {kind:?}",
                rule.method
            );
        }
    }
}

#[test]
fn only_raft_accepts_an_unknown_manager() {
    for rule in ACCESS_RULES
        .iter()
        .filter(|rule| !rule.allow.contains(AllowedCallers::ANYONE))
    {
        let result = authorize(rule.method, &caller(CallerKind::Manager, Validity::Valid), || {
            MembershipState::Unknown
        });
        assert_eq!(
            result.is_ok(),
            rule.method.starts_with("/shoal.v1.Raft/"),
            "{}",
            rule.method
        );
    }
}

#[test]
fn denies_a_demoted_manager() {
    for rule in ACCESS_RULES
        .iter()
        .filter(|rule| !rule.allow.contains(AllowedCallers::ANYONE))
    {
        let result = authorize(rule.method, &caller(CallerKind::Manager, Validity::Valid), || {
            MembershipState::Superseded
        });
        assert_matches!(
            result,
            Err(AccessDenied::Superseded | AccessDenied::Role),
            "{}",
            rule.method
        );
    }
}

#[test]
fn forwarded_local_caller_may_call_control_but_not_local() {
    let mut forwarded = caller(CallerKind::Local, Validity::Valid);
    forwarded.forwarded_by = Some(NodeId::new(Timestamp::from_ms(1), 9));
    for rule in ACCESS_RULES {
        let result = authorize(rule.method, &forwarded, || MembershipState::Current);
        let service = rule.method.split('/').nth(1).unwrap();
        assert_eq!(
            result.is_ok(),
            service == "shoal.v1.Control" || rule.allow.contains(AllowedCallers::ANYONE),
            "{}",
            rule.method
        );
    }
}
