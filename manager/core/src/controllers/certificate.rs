//! Decides when the leader orders, renews and deletes ACME certificates. All times are wall-clock times.
//!
//! Each HTTPS host that no supplied certificate covers has a record: a [`Certificate`] with [`AcmeProgress`].
//!
//! ```text
//! new record ─► order ─► issued ─► renew_at, which the CA may move (ARI) ─► order
//!               ▲   │
//!        retry_at ◄─ failure
//! ```
//!
//! A record outlives its route until its certificate and its backoff have run out. Removing a stack and deploying it
//! again therefore uses none of the CA's limits.
//!
//! A supplied certificate becomes *outgoing* when it is removed or about to expire. Its hosts then get records, and it is
//! deleted once each of them has another certificate.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use shoal_proto::object::certificate::{
    AcmeFailure, AcmeFailureCause, AcmeProgress, Certificate, IssuedCertificate,
};
use shoal_proto::object::ingress::AcmeSettings;
use shoal_proto::time::Timestamp;

use crate::ops::ingress::{active_ca, hand_over};
use crate::state::{State, Transaction};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;

/// Time for which an order survives transient errors.
pub const ORDER_TIMEOUT_MS: u64 = HOUR_MS;
/// Time for which an order survives the status 404, which a CA's replica sends while it lags.
const LAG_MS: u64 = 10 * MINUTE_MS;
/// ACME takes over from a supplied certificate this long before it expires, or with a tenth of a short lifetime left.
const HANDOVER_MS: u64 = 2 * DAY_MS;
/// The delays after attempts that count against the CA's limits. The last one repeats.
const BACKOFF_MS: [u64; 4] = [MINUTE_MS, 10 * MINUTE_MS, 100 * MINUTE_MS, DAY_MS];
/// The delay after other attempts doubles from the first value to the second.
const RETRY_MIN_MS: u64 = 5_000;
const RETRY_MAX_MS: u64 = 5 * MINUTE_MS;
/// A certificate with a shorter lifetime is renewed with half of it left, and any other with a third.
const SHORT_LIFETIME_MS: u64 = 10 * DAY_MS;
/// Interval between requests for renewal information while the CA provides none.
const CHECK_INTERVAL_MS: u64 = 6 * HOUR_MS;
/// Maximum number of records that one transaction writes, and that it deletes.
const RECORD_BATCH_MAX: usize = 50;

/// Work for one host that needs the CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AcmeJob {
    /// Continue the stored order, or place a new one.
    Order,
    /// Request renewal information (ARI).
    CheckRenewal,
}

/// The work that is due at one time.
#[derive(Debug, Default)]
pub struct AcmeAgenda {
    /// Creates missing records, drops unwanted orders and deletes unused records.
    pub records: Transaction,
    /// The jobs with their hosts. Orders come first, and among them the one that has waited longest.
    pub jobs: Vec<(AcmeJob, String)>,
    /// The next time at which the same state has another agenda.
    pub wake_at: Option<Timestamp>,
}

impl AcmeAgenda {
    /// Returns whether `at` has come, and otherwise wakes no later than then.
    fn is_due(&mut self, at: Timestamp, now: Timestamp) -> bool {
        if at > now {
            self.wake_at = Some(self.wake_at.map_or(at, |earlier| earlier.min(at)));
        }
        at <= now
    }
}

/// Returns whether nothing can become due until a CA is active.
pub fn is_acme_unused(state: &State) -> bool {
    active_ca(state).is_none()
        && state
            .certificates()
            .all(|record| record.acme.is_none() && !record.is_outgoing())
}

/// Returns the work that is due at `now`. It visits every HTTPS host, unless ACME is unused.
pub fn agenda(state: &State, now: Timestamp) -> AcmeAgenda {
    let (mut agenda, ca) = (AcmeAgenda::default(), active_ca(state));
    if state.is_paused() || is_acme_unused(state) {
        return agenda;
    }
    let hosts = state.https_hosts();
    let hosts: BTreeSet<&str> = hosts
        .filter(|host| agenda.is_due(supplied_until(state, host), now))
        .collect();
    let covering = hosts.iter().flat_map(|host| state.certificates_covering(host));
    // The default certificate stays, unless an order needs its name. The new certificate is then the default.
    let gives_way = |covering: &&Arc<Certificate>| {
        is_supplied(covering)
            && (state.default_certificate() != Some(covering) || hosts.contains(&*covering.name))
    };
    if let Some(expiring) = covering.filter(|_| ca.is_some()).find(gives_way) {
        hand_over(&mut agenda.records, state, expiring);
        return agenda;
    }
    let (mut jobs, mut changed, mut unused) = (Vec::new(), Vec::new(), Vec::new());
    for record in state.certificates() {
        if record.is_outgoing() && is_replaced(state, record, now) {
            unused.push(record);
        }
        let Some(acme) = &record.acme else { continue };
        let is_routed = hosts.contains(record.name.as_str());
        if let Some(ca) = ca.filter(|_| is_routed) {
            let (job, at) = next_job(acme, ca, now);
            if agenda.is_due(at, now) {
                jobs.push((job, at, &record.name));
            }
        } else if acme.order.is_some() {
            let acme = Some(AcmeProgress {
                order: None,
                ..acme.clone()
            });
            changed.push(Certificate {
                acme,
                ..Certificate::clone(record)
            });
        } else if !(is_routed && record.issued.is_some())
            && agenda.is_due(expiry(record).max(retry_at(acme)), now)
        {
            unused.push(record);
        }
    }
    let missing = hosts
        .iter()
        .filter(|_| ca.is_some())
        .filter_map(|host| new_record(state, host));
    for record in changed.into_iter().chain(missing).take(RECORD_BATCH_MAX) {
        agenda.records.put(record);
    }
    for record in unused.into_iter().take(RECORD_BATCH_MAX) {
        agenda.records.delete(record.clone());
    }
    jobs.sort_unstable();
    agenda.jobs = jobs
        .into_iter()
        .map(|(job, _, host)| (job, host.clone()))
        .collect();
    agenda
}

fn new_record(state: &State, host: &str) -> Option<Certificate> {
    state.certificate(host).is_none().then(|| Certificate {
        name: host.to_owned(),
        acme: Some(AcmeProgress::default()),
        ..Certificate::default()
    })
}

fn is_supplied(certificate: &Certificate) -> bool {
    certificate.acme.is_none() && !certificate.is_outgoing()
}

/// Returns whether each routed host of an outgoing certificate has another valid one.
fn is_replaced(state: &State, outgoing: &Arc<Certificate>, now: Timestamp) -> bool {
    state.https_hosts().all(|host| {
        state
            .certificates_covering(host)
            .all(|covering| covering.name != outgoing.name)
            || state
                .certificates_covering(host)
                .any(|other| !other.is_outgoing() && expiry(other) > now)
    })
}

fn next_job(acme: &AcmeProgress, ca: &AcmeSettings, now: Timestamp) -> (AcmeJob, Timestamp) {
    if acme.order.is_some() || acme.directory != ca.directory {
        (AcmeJob::Order, retry_at(acme))
    } else if acme.check_at.max(now) < acme.renew_at {
        (AcmeJob::CheckRenewal, acme.check_at)
    } else {
        (AcmeJob::Order, acme.renew_at.max(retry_at(acme)))
    }
}

/// Returns the time at which the host's supplied certificates give way to ACME.
fn supplied_until(state: &State, host: &str) -> Timestamp {
    let supplied = state
        .certificates_covering(host)
        .filter(|covering| is_supplied(covering));
    let ends = supplied
        .filter_map(|certificate| certificate.issued.as_ref())
        .map(|issued| {
            let lifetime = lifetime_ms(issued);
            issued.not_before + (lifetime - HANDOVER_MS.min(lifetime / 10))
        });
    ends.max().unwrap_or_default()
}

fn expiry(certificate: &Certificate) -> Timestamp {
    certificate
        .issued
        .as_ref()
        .map_or(Timestamp::ZERO, |issued| issued.not_after)
}

fn retry_at(acme: &AcmeProgress) -> Timestamp {
    acme.failure
        .as_ref()
        .map_or(Timestamp::ZERO, |failure| failure.retry_at)
}

const fn lifetime_ms(issued: &IssuedCertificate) -> u64 {
    issued.not_after.ms_since(issued.not_before)
}

/// Ends the order with its certificate, and schedules the renewal by the lifetime.
pub fn record_issued(record: &mut Certificate, issued: IssuedCertificate, directory: &str, now: Timestamp) {
    let (lifetime, remaining) = (lifetime_ms(&issued), issued.not_after.ms_since(now));
    let margin = lifetime / if lifetime < SHORT_LIFETIME_MS { 2 } else { 3 };
    // Neither time is `now`. A backdated certificate, or a CA that always advises renewal, would cause a loop.
    record.acme = Some(AcmeProgress {
        directory: directory.to_owned(),
        renew_at: (issued.not_before + (lifetime - margin)).max(now + remaining / 4),
        check_at: now + (remaining / 10).min(HOUR_MS),
        order: None,
        failure: None,
    });
    record.issued = Some(issued);
}

/// A CA's renewal information (ARI) for one certificate.
#[derive(Debug, Clone)]
pub struct RenewalAdvice {
    pub window: Range<Timestamp>,
    pub retry_after_ms: u64,
}

/// Schedules the next check, and moves a renewal that is outside the CA's window to a random time within it.
/// A renewal that is already due stays due, because an operator may have requested it.
pub fn record_advice(record: &mut Certificate, advice: Option<&RenewalAdvice>, random: u64, now: Timestamp) {
    let (Some(issued), Some(acme)) = (&record.issued, &mut record.acme) else {
        return;
    };
    let Some(RenewalAdvice {
        window,
        retry_after_ms,
    }) = advice.filter(|advice| !advice.window.is_empty())
    else {
        acme.check_at = now + CHECK_INTERVAL_MS;
        return;
    };
    acme.check_at = now + (*retry_after_ms).clamp(MINUTE_MS, DAY_MS / 2);
    if acme.renew_at > now && !window.contains(&acme.renew_at) {
        let latest = issued.not_before + lifetime_ms(issued) / 10 * 9;
        acme.renew_at = (window.start + random % window.end.ms_since(window.start)).min(latest);
    }
}

/// An attempt that produced no certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct AcmeError {
    pub kind: AcmeErrorKind,
    pub cause: AcmeFailureCause,
    pub detail: String,
    /// The CA's `Retry-After`, or zero.
    pub retry_after_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AcmeErrorKind {
    /// The same order may still succeed.
    Transient,
    /// The CA does not find the order or the account. It may have lost them, or its replica may lag.
    Forgotten,
    /// The order has failed, which counts against the CA's limits.
    Refused,
}

impl AcmeErrorKind {
    pub fn error(self, cause: AcmeFailureCause, detail: impl Into<String>) -> AcmeError {
        AcmeError {
            kind: self,
            cause,
            detail: detail.into(),
            retry_after_ms: 0,
        }
    }
}

/// Schedules the next attempt, and drops the order unless that attempt can continue it.
pub fn record_failure(record: &mut Certificate, error: &AcmeError, now: Timestamp) {
    let Some(acme) = &mut record.acme else { return };
    if let Some(order) = &mut acme.order
        && error.cause == AcmeFailureCause::NoProxy
    {
        // A new order would wait for the same proxies.
        order.deadline = now + ORDER_TIMEOUT_MS;
    }
    let dropped = acme.order.take_if(|order| match error.kind {
        AcmeErrorKind::Transient => order.deadline <= now,
        AcmeErrorKind::Forgotten => order.deadline <= now + (ORDER_TIMEOUT_MS - LAG_MS),
        AcmeErrorKind::Refused => true,
    });
    // A dropped order may have produced a certificate.
    let is_charged = error.kind == AcmeErrorKind::Refused || dropped.is_some();
    let earlier = acme.failure.as_ref();
    let (count, charged, since) = earlier.map_or((0, 0, now), |failure| {
        (failure.count, failure.charged, failure.since)
    });
    let delay = if is_charged {
        BACKOFF_MS[(charged as usize).min(BACKOFF_MS.len() - 1)]
    } else {
        let factor = 2_u64.saturating_pow(count.saturating_sub(charged));
        RETRY_MIN_MS.saturating_mul(factor).min(RETRY_MAX_MS)
    };
    let limit = record
        .issued
        .as_ref()
        .map_or(u64::MAX, |issued| longest_delay_ms(issued, now));
    acme.failure = Some(AcmeFailure {
        count: count.saturating_add(1),
        charged: charged.saturating_add(is_charged.into()),
        since,
        retry_at: now + delay.min(limit).max(error.retry_after_ms),
        cause: error.cause.clone(),
        detail: error.detail.clone(),
    });
}

/// Returns half the time to or since the expiry, so that attempts are most frequent around it. The lower bound keeps
/// the attempts for a public CA's certificate within its hourly limit.
fn longest_delay_ms(issued: &IssuedCertificate, now: Timestamp) -> u64 {
    let distance = issued.not_after.as_ms().abs_diff(now.as_ms());
    (distance / 2).max((lifetime_ms(issued) / 100).clamp(RETRY_MIN_MS, HOUR_MS))
}

#[cfg(test)]
mod tests;
