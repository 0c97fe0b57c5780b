//! Plans an admin's changes to the ingress settings and to certificates.

use std::sync::Arc;

use shoal_proto::object::certificate::{
    AcmeFailureCause, Certificate, IssuedCertificate, outgoing_name, wildcard_of,
};
use shoal_proto::object::ingress::{AcmeSettings, Ingress, IngressSettings};
use shoal_proto::suggest::suggest_names;
use shoal_proto::time::Timestamp;

use super::{ErrorKind, PlanError};
use crate::state::{State, Transaction};
use crate::status::NO_INGRESS_NODE;
use crate::text;

/// Maximum number of certificates that a request changes as a side effect, which keeps it within one log entry.
const SIDE_EFFECTS_MAX: usize = 100;

/// Replaces the settings. New ACME settings end the backoff of failed orders.
pub fn update(
    state: &State,
    settings: &IngressSettings,
    accepts_terms: bool,
) -> Result<Transaction, PlanError> {
    let stored = Arc::unwrap_or_clone(state.ingress().cloned().unwrap_or_default());
    let mut transaction = Transaction::new();
    if stored.settings == *settings {
        return Ok(transaction);
    }
    if let Some(name) = &settings.proxy.default_certificate
        && settings.proxy.default_certificate != stored.settings.proxy.default_certificate
    {
        find_certificate(state, name)?;
    }
    let mut account = stored.account;
    if let Some(acme) = settings
        .acme
        .as_ref()
        .filter(|_| settings.acme != stored.settings.acme)
    {
        let is_new_ca = stored
            .settings
            .acme
            .is_none_or(|old| old.directory != acme.directory);
        if is_new_ca && !accepts_terms {
            let message = format!(
                "the CA at {} needs consent to its terms: add --accept-terms",
                acme.directory
            );
            return Err(ErrorKind::Invalid.error(message));
        }
        account.take_if(|account| account.directory != acme.directory);
        let restarted = state.certificates().filter_map(|stored| {
            let mut certificate = Certificate::clone(stored);
            let progress = certificate.acme.as_mut()?;
            progress.order.take_if(|_| is_new_ca);
            if let Some(failure) = &mut progress.failure
                && (is_new_ca || failure.cause != AcmeFailureCause::RateLimited)
            {
                failure.retry_at = Timestamp::ZERO;
            }
            (certificate != **stored).then_some(certificate)
        });
        for certificate in restarted.take(SIDE_EFFECTS_MAX) {
            transaction.put(certificate);
        }
    }
    transaction.put(Ingress {
        meta: stored.meta,
        settings: settings.clone(),
        account,
    });
    Ok(transaction)
}

/// Returns the reasons why the stored settings may not work.
pub fn warnings(state: &State) -> Vec<String> {
    let settings = state.ingress_settings();
    let port = settings.proxy.http_port;
    let moved = (settings.acme.is_some() && port != 80).then(|| {
        format!(
            "the CA validates on port 80, so forward /.well-known/acme-challenge/ from there to port {port}"
        )
    });
    selection_warning(state).into_iter().chain(moved).collect()
}

pub(super) fn selection_warning(state: &State) -> Option<String> {
    let selects_none =
        !state.ingress_settings().constraints.is_empty() && state.ingress_nodes().next().is_none();
    selects_none.then(|| NO_INGRESS_NODE.to_owned())
}

/// Stores an operator's certificate under `name`. It replaces the ACME certificates of the hosts that it covers.
pub fn add_certificate(
    state: &State,
    name: &str,
    issued: &IssuedCertificate,
    wall_now: Timestamp,
) -> Result<Transaction, PlanError> {
    if issued.not_after <= wall_now {
        let age = text::since(wall_now, issued.not_after);
        return Err(ErrorKind::Invalid.error(format!(
            "the certificate for {name} expired {age} ago: supply a valid one"
        )));
    }
    if issued.not_before > wall_now {
        let wait = text::since(issued.not_before, wall_now);
        return Err(ErrorKind::Invalid.error(format!(
            "the certificate for {name} becomes valid in {wait}: add it then"
        )));
    }
    let covers = |host: &str| {
        let wildcard = wildcard_of(host);
        issued
            .hosts
            .iter()
            .any(|listed| listed == host || Some(listed) == wildcard.as_ref())
    };
    if let Some(host) = hosts_depending_on(state, name).find(|host| !covers(host)) {
        return Err(ErrorKind::FailedPrecondition.error(format!(
            "the new certificate for {name} lacks {host}, whose route uses the stored one: add a certificate for {host} first, \
             or run `shoal cert rm {}`",
            text::shell_quote(name)
        )));
    }
    let mut transaction = Transaction::new();
    let replaced = state
        .certificates()
        .filter(|other| other.acme.is_some() && other.name != name && covers(&other.name));
    for certificate in replaced.take(SIDE_EFFECTS_MAX) {
        transaction.delete(certificate.clone());
    }
    transaction.put(Certificate {
        meta: state
            .certificate(name)
            .map(|stored| stored.meta.clone())
            .unwrap_or_default(),
        name: name.to_owned(),
        issued: Some(issued.clone()),
        acme: None,
    });
    Ok(transaction)
}

/// Returns the routed hosts whose only certificate has this name.
fn hosts_depending_on<'a>(state: &'a State, name: &'a str) -> impl Iterator<Item = &'a str> {
    state.https_hosts().filter(move |host| {
        let mut covering = state.certificates_covering(host).peekable();
        covering.peek().is_some() && covering.all(|certificate| certificate.name == name)
    })
}

/// Makes an order due now.
pub fn order_certificate(state: &State, name: &str, wall_now: Timestamp) -> Result<Transaction, PlanError> {
    let refuse = |problem: &str| {
        Err(ErrorKind::FailedPrecondition.error(format!("cannot renew certificate {name}: {problem}")))
    };
    let mut certificate = Certificate::clone(find_certificate(state, name)?);
    let Some(progress) = &mut certificate.acme else {
        return refuse("an operator supplied it, so replace it with `shoal cert add`");
    };
    if state.ingress_settings().acme.is_none() {
        return refuse("ACME is off, so run `shoal ingress acme enable` first");
    }
    if state.is_paused() {
        return refuse("the cluster is paused after a restore, so run `shoal cluster resume` first");
    }
    if !state.https_hosts().any(|host| host == name) {
        return refuse("no HTTPS route has that host");
    }
    progress.renew_at = Timestamp::ZERO;
    if let Some(failure) = &mut progress.failure {
        if failure.cause == AcmeFailureCause::RateLimited && failure.retry_at > wall_now {
            let wait = text::since(failure.retry_at, wall_now);
            return refuse(&format!(
                "the CA's rate limit ends in {wait}, and the leader then orders it by itself"
            ));
        }
        failure.retry_at = Timestamp::ZERO;
    }
    let mut transaction = Transaction::new();
    transaction.put(certificate);
    Ok(transaction)
}

/// Returns the transaction and its warnings. A supplied certificate that ACME can replace becomes outgoing instead.
pub fn remove_certificate(state: &State, name: &str) -> Result<(Transaction, Vec<String>), PlanError> {
    let (certificate, mut transaction) = (find_certificate(state, name)?, Transaction::new());
    let hosts: Vec<_> = hosts_depending_on(state, name).collect();
    let mut warnings = Vec::new();
    if state.default_certificate() == Some(certificate) {
        warnings.push(
            "this was the default certificate: choose another with `shoal ingress update --default-certificate NAME`".to_owned(),
        );
    }
    let is_supplied = certificate.acme.is_none() && !certificate.is_outgoing();
    if is_supplied && !hosts.is_empty() && active_ca(state).is_some() {
        hand_over(&mut transaction, state, certificate);
        warnings.push(format!(
            "the proxies serve {name} until ACME has replaced it; `shoal cert rm {}` ends that at once",
            text::shell_quote(&outgoing_name(name))
        ));
    } else {
        transaction.delete(certificate.clone());
        warnings.extend(
            hosts
                .iter()
                .map(|host| format!("{host} has no valid HTTPS until it has another certificate")),
        );
    }
    Ok((transaction, warnings))
}

fn find_certificate<'s>(state: &'s State, name: &str) -> Result<&'s Arc<Certificate>, PlanError> {
    let missing = || {
        ErrorKind::NotFound.error(format!(
            "certificate {name:?} not found: list them with `shoal cert ls`{}",
            suggest_names(name, state.certificates().map(|certificate| &certificate.name))
        ))
    };
    state.certificate(name).ok_or_else(missing)
}

/// Returns the CA that the leader may contact.
pub fn active_ca(state: &State) -> Option<&AcmeSettings> {
    state
        .ingress_settings()
        .acme
        .as_ref()
        .filter(|_| !state.is_paused())
}

/// Makes a supplied certificate outgoing.
pub(crate) fn hand_over(transaction: &mut Transaction, state: &State, supplied: &Arc<Certificate>) {
    let name = outgoing_name(&supplied.name);
    transaction.delete(supplied.clone());
    transaction.put(Certificate {
        meta: state
            .certificate(&name)
            .map(|earlier| earlier.meta.clone())
            .unwrap_or_default(),
        name,
        ..Certificate::clone(supplied)
    });
}
