//! Admission of operators, the users of the API. An operator was added by an admin, and presents its own
//! one-use token. The functions here plan the changes to commit before the operator's certificate is signed.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use shoal_core::state::{State, Transaction};
use shoal_identity::{Identity, JoinToken, Role, Subject};
use shoal_proto::digest::Digest;
use shoal_proto::object::cluster::Cluster;
use shoal_proto::object::operator::{LastUse, Operator, OperatorStatus};
use shoal_proto::time::Timestamp;

use super::admit::{Admission, AdmissionError, AdmissionRequest};

/// Lifetime of a named operator's certificate: ten years. Every call is checked against the operator's record, which
/// holds the real expiry, and a CI job has nowhere to save a renewed certificate.
pub const NAMED_CERTIFICATE_LIFETIME_MS: u64 = 10 * 365 * 24 * 3_600 * 1_000;

/// Returns the named operator that `token` was created for.
pub(super) fn find_by_token<'s>(state: &'s State, token: &JoinToken) -> Option<&'s Operator> {
    if token.role() != Role::Operator {
        return None;
    }
    let digest = Digest::of(token.secret());
    let is_match = |operator: &&Operator| {
        let secret = operator.token.map(|token| token.secret);
        secret.is_some_and(|secret| verify_slices_are_equal(secret.as_bytes(), digest.as_bytes()).is_ok())
    };
    state.operators().map(AsRef::as_ref).find(is_match)
}

/// Binds a named operator to the requester's key. The same key may retry, after a lost response.
pub(super) fn admit_named(
    cluster: &Cluster,
    operator: &Operator,
    request: &AdmissionRequest,
    now: Timestamp,
) -> Result<Admission, AdmissionError> {
    let mut transaction = Transaction::new();
    let rejected = |problem| AdmissionError::OperatorToken {
        name: operator.display_name(),
        problem,
    };
    match operator.status(cluster, now) {
        OperatorStatus::Pending => {
            transaction.put(Operator {
                key: Some(request.key),
                last_use: Some(last_use(request, now)),
                ..operator.clone()
            });
        }
        OperatorStatus::Active if operator.key == Some(request.key) => {}
        OperatorStatus::Active | OperatorStatus::Unconfirmed => return Err(rejected("was already used")),
        OperatorStatus::NeedsToken | OperatorStatus::Expired => return Err(rejected("has expired")),
        OperatorStatus::Revoked => return Err(rejected("was revoked")),
    }
    Ok(Admission {
        identity: Identity {
            cluster: cluster.id,
            subject: Subject::NamedOperator(operator.id),
        },
        transaction,
        warnings: Vec::new(),
    })
}

/// Returns the subject for a renewed certificate. It is unchanged, except that an operator that has been
/// given a name becomes a `NamedOperator`. Fails if a named operator requests another key.
pub(super) fn renewed_subject(
    state: &State,
    subject: Subject,
    key: Digest,
) -> Result<Subject, AdmissionError> {
    let record = subject.operator().and_then(|id| state.operator(id));
    match record.filter(|operator| operator.name.is_some()) {
        Some(operator) if operator.key == Some(key) => Ok(Subject::NamedOperator(operator.id)),
        Some(_) => Err(AdmissionError::OperatorKey),
        None => Ok(subject),
    }
}

fn last_use(request: &AdmissionRequest, at: Timestamp) -> LastUse {
    let source = request.address.map(|address| address.to_canonical().to_string());
    let source = source.unwrap_or_default();
    LastUse { at, source }
}
