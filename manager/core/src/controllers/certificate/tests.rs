//! Tests of the ACME agenda, the backoff and the time of renewal.

use shoal_proto::object::certificate::{AcmeOrder, CertificatePem};
use shoal_proto::object::cluster::{Cluster, Restore};
use shoal_proto::object::ingress::Ingress;
use shoal_proto::sensitive::Sensitive;
use shoal_proto::spec::route::Route;

use super::AcmeErrorKind::{Forgotten, Refused, Transient};
use super::AcmeJob::{CheckRenewal, Order};
use super::*;
use crate::fixture::Fixture;
use crate::ops::ingress;
use crate::status::StatusEvaluator;

const HOST: &str = "shop.example.com";
const CA: &str = "https://ca.test/dir";
const START: Timestamp = Timestamp::from_ms(1_000 * DAY_MS);

fn day(number: u64) -> Timestamp {
    START + number * DAY_MS
}

fn issued(name: &str, lifetime_ms: u64) -> IssuedCertificate {
    IssuedCertificate {
        hosts: vec![name.to_owned()],
        issuer: String::new(),
        not_before: START,
        not_after: START + lifetime_ms,
        pem: CertificatePem {
            chain: String::new(),
            key: Sensitive::default(),
        },
    }
}

fn progress(record: &mut Certificate) -> &mut AcmeProgress {
    record.acme.get_or_insert_default()
}

fn ordering() -> Certificate {
    let mut record = Certificate {
        name: HOST.to_owned(),
        ..Certificate::default()
    };
    progress(&mut record).order = Some(AcmeOrder {
        url: String::new(),
        key_pem: Sensitive::default(),
        challenge: None,
        deadline: START + ORDER_TIMEOUT_MS,
    });
    record
}

fn valid_for(lifetime_ms: u64) -> Certificate {
    let mut record = ordering();
    record_issued(&mut record, issued(HOST, lifetime_ms), CA, START);
    record
}

/// Records a failure, and returns the seconds until the next attempt.
fn fail(record: &mut Certificate, kind: AcmeErrorKind, now: Timestamp) -> u64 {
    record_failure(record, &kind.error(AcmeFailureCause::Other, ""), now);
    retry_at(progress(record)).ms_since(now) / 1_000
}

fn cluster(directory: Option<&str>, hosts: &[&str], record: Option<Certificate>) -> Fixture {
    let (mut fixture, mut ingress) = (Fixture::new(), Ingress::default());
    ingress.settings.acme = directory.map(|url| AcmeSettings {
        directory: url.to_owned(),
        email: None,
        roots_pem: None,
    });
    fixture.put(ingress);
    let service = fixture.service("web", 1);
    let routes = hosts.iter().map(|host| Route::new(*host, 80));
    fixture.edit_service(service.id, |service| service.settings.routes = routes.collect());
    if let Some(record) = record {
        fixture.put(record);
    }
    fixture
}

/// Applies the changes of records, and returns the first job and the time to wake.
fn settle(fixture: &mut Fixture, now: Timestamp) -> (Option<AcmeJob>, Option<Timestamp>) {
    for _ in 0..3 {
        let due = agenda(&fixture.state, now);
        if due.records.is_empty() {
            return (due.jobs.first().map(|(job, _)| *job), due.wake_at);
        }
        fixture.transactions(vec![due.records]);
    }
    panic!("the records keep changing");
}

#[test]
fn orders_only_while_acme_is_enabled_and_the_cluster_is_not_paused() {
    let mut disabled = cluster(None, &[HOST], None);
    assert_eq!(settle(&mut disabled, START), (None, None));
    let mut fixture = cluster(Some(CA), &[HOST], None);
    assert_eq!(settle(&mut fixture, START), (Some(Order), None));
    let mut restored = Cluster::clone(fixture.state.cluster().unwrap());
    restored.restore = Some(Restore {
        backup_at: START,
        restored_at: START,
        paused: true,
    });
    fixture.put(restored);
    assert_eq!(settle(&mut fixture, START), (None, None));
    assert!(fixture.state.certificate(HOST).is_some());
}

#[test]
fn supplied_certificate_serves_until_acme_has_replaced_it() {
    for (name, is_removed) in [(HOST, false), ("*.example.com", false), (HOST, true)] {
        let supplied = Certificate {
            name: name.to_owned(),
            issued: Some(issued(name, 100 * DAY_MS)),
            ..Certificate::default()
        };
        let mut fixture = cluster(Some(CA), &[HOST], Some(supplied.clone()));
        assert_eq!(settle(&mut fixture, START), (None, Some(day(98))));
        if is_removed {
            let (removal, _) = ingress::remove_certificate(&fixture.state, name).unwrap();
            fixture.transactions(vec![removal]);
        }
        let now = if is_removed { START } else { day(98) };
        assert_eq!(settle(&mut fixture, now), (Some(Order), None));
        assert_eq!(
            fixture.state.served_certificate(HOST).unwrap().issued,
            supplied.issued
        );

        let mut record = Certificate::clone(fixture.state.certificate(HOST).unwrap());
        record_issued(&mut record, issued(HOST, 99 * DAY_MS), CA, now);
        fixture.put(record);
        settle(&mut fixture, now);
        assert!(fixture.state.certificates().map(|left| &left.name).eq([HOST]));
    }
}

#[test]
fn certificate_is_checked_and_then_renewed() {
    let mut fixture = cluster(Some(CA), &[HOST], Some(valid_for(90 * DAY_MS)));
    assert_eq!(settle(&mut fixture, START), (None, Some(START + HOUR_MS)));
    assert_eq!(settle(&mut fixture, day(59)).0, Some(CheckRenewal));
    assert_eq!(settle(&mut fixture, day(60)).0, Some(Order));
}

#[test]
fn another_directory_orders_anew_after_the_backoff() {
    let mut record = valid_for(90 * DAY_MS);
    fail(&mut record, Refused, START);
    let mut fixture = cluster(Some("https://other.test/dir"), &[HOST], Some(record));
    assert_eq!(settle(&mut fixture, START), (None, Some(START + MINUTE_MS)));
    assert_eq!(settle(&mut fixture, START + MINUTE_MS).0, Some(Order));
}

#[test]
fn host_that_failed_queues_behind_a_new_one() {
    let mut record = ordering();
    fail(&mut record, Transient, START);
    let mut fixture = cluster(Some(CA), &[HOST, "www.example.com"], Some(record));
    settle(&mut fixture, day(1));
    assert_eq!(agenda(&fixture.state, day(1)).jobs[1].1, HOST);
}

#[test]
fn record_without_a_route_stays_until_its_certificate_and_backoff_end() {
    let mut failed = ordering();
    fail(&mut failed, Refused, START);
    for (record, end) in [(valid_for(DAY_MS), day(1)), (failed, START + MINUTE_MS)] {
        let mut fixture = cluster(Some(CA), &[], Some(record));
        assert_eq!(settle(&mut fixture, START), (None, Some(end)));
        assert_eq!(settle(&mut fixture, end), (None, None));
        assert!(fixture.state.certificate(HOST).is_none());
    }
}

#[test]
fn order_is_dropped_with_its_route_or_with_acme() {
    for (directory, hosts, now) in [(Some(CA), &[][..], START), (None, &[HOST][..], day(2))] {
        let record = Certificate {
            issued: Some(issued(HOST, DAY_MS)),
            ..ordering()
        };
        let mut fixture = cluster(directory, hosts, Some(record));
        assert_eq!(settle(&mut fixture, now).0, None);
        assert_eq!(
            fixture.state.certificate(HOST).unwrap().acme,
            Some(AcmeProgress::default())
        );
    }
}

#[test]
fn only_refusals_lengthen_the_backoff() {
    let mut record = ordering();
    let mut delay = |kind| fail(&mut record, kind, START);
    assert_eq!([Transient; 8].map(&mut delay), [5, 10, 20, 40, 80, 160, 300, 300]);
    assert_eq!([Refused; 5].map(&mut delay), [60, 600, 6_000, 86_400, 86_400]);
}

#[test]
fn backoff_fits_the_remaining_life_unless_the_ca_sets_a_time() {
    let mut record = valid_for(2 * MINUTE_MS);
    let delays = [60, 90, 119, 160].map(|seconds| fail(&mut record, Refused, START + seconds * 1_000));
    assert_eq!(delays, [30, 15, 5, 20]);
    let limited = AcmeError {
        retry_after_ms: 2 * DAY_MS,
        ..Transient.error(AcmeFailureCause::RateLimited, "")
    };
    record_failure(&mut record, &limited, START);
    assert_eq!(retry_at(progress(&mut record)), day(2));
}

#[test]
fn order_survives_transient_errors_and_a_lagging_ca() {
    let outcome = |kind, now| {
        let mut record = ordering();
        (
            fail(&mut record, kind, now),
            progress(&mut record).order.is_some(),
        )
    };
    assert_eq!(outcome(Transient, START), (5, true));
    assert_eq!(outcome(Transient, day(1)), (60, false));
    assert_eq!(outcome(Forgotten, START), (5, true));
    assert_eq!(outcome(Forgotten, START + LAG_MS), (60, false));
    assert_eq!(outcome(Refused, START), (60, false));
}

#[test]
fn order_waits_for_a_proxy_past_its_deadline() {
    let mut record = ordering();
    record_failure(
        &mut record,
        &Transient.error(AcmeFailureCause::NoProxy, ""),
        day(1),
    );
    assert!(progress(&mut record).order.is_some());
}

#[test]
fn backdated_certificate_is_not_renewed_at_once() {
    let mut record = ordering();
    record_issued(&mut record, issued(HOST, 64 * MINUTE_MS), CA, START + HOUR_MS);
    assert_eq!(progress(&mut record).renew_at, START + 61 * MINUTE_MS);
}

#[test]
fn advice_moves_a_renewal_that_is_not_due() {
    let advised = |renew_at, window| {
        let mut record = valid_for(90 * DAY_MS);
        progress(&mut record).renew_at = renew_at;
        let advice = RenewalAdvice {
            window,
            retry_after_ms: 7 * DAY_MS,
        };
        record_advice(&mut record, Some(&advice), 3 * DAY_MS, START);
        assert!(progress(&mut record).check_at <= START + DAY_MS / 2);
        progress(&mut record).renew_at
    };
    assert_eq!(advised(day(60), day(10)..day(12)), day(11));
    assert_eq!(advised(day(60), day(95)..day(97)), day(81));
    assert_eq!(advised(day(60), day(10)..day(10)), day(60));
    assert_eq!(advised(Timestamp::ZERO, day(10)..day(12)), Timestamp::ZERO);
}

#[test]
fn short_certificate_renews_halfway_despite_a_wide_window_and_a_late_check() {
    let mut record = valid_for(2 * MINUTE_MS);
    let advice = RenewalAdvice {
        window: Timestamp::ZERO..day(1),
        retry_after_ms: 6 * HOUR_MS,
    };
    record_advice(&mut record, Some(&advice), 7, START);
    let mut fixture = cluster(Some(CA), &[HOST], Some(record));
    assert_eq!(settle(&mut fixture, START), (None, Some(START + MINUTE_MS)));
}

fn health(record: &Certificate, now: Timestamp) -> String {
    let fixture = cluster(Some(CA), &[HOST], Some(record.clone()));
    StatusEvaluator::new(&fixture.state, now)
        .certificate(record)
        .to_string()
}

#[test]
fn rate_limit_degrades_a_valid_certificate_and_names_the_next_attempt() {
    let mut record = valid_for(90 * DAY_MS);
    let error = AcmeError {
        retry_after_ms: 3 * HOUR_MS,
        ..Refused.error(AcmeFailureCause::RateLimited, "")
    };
    record_failure(&mut record, &error, day(60));
    let text = health(&record, day(60));
    assert!(
        text.starts_with("degraded") && text.contains("rate limit is reached; the next attempt is in 3"),
        "{text}"
    );
}

#[test]
fn supplied_certificate_is_a_problem_for_its_last_two_weeks() {
    let record = Certificate {
        acme: None,
        ..valid_for(90 * DAY_MS)
    };
    for (number, expected) in [(75, "healthy"), (77, "degraded"), (91, "down")] {
        assert!(health(&record, day(number)).starts_with(expected), "day {number}");
    }
}

#[test]
fn supplied_certificate_must_be_valid_and_keep_the_routed_hosts() {
    let mut fixture = cluster(None, &[HOST, "blog.example.com"], None);
    let (one, mut both) = (issued(HOST, DAY_MS), issued(HOST, DAY_MS));
    both.hosts.push("*.example.com".to_owned());
    let added = ingress::add_certificate(&fixture.state, HOST, &both, START).unwrap();
    fixture.transactions(vec![added]);
    for (certificate, now, problem) in [
        (&both, day(2), "expired"),
        (&both, Timestamp::ZERO, "becomes valid"),
        (&one, START, "lacks blog.example.com"),
    ] {
        let error = ingress::add_certificate(&fixture.state, HOST, certificate, now).unwrap_err();
        assert!(error.to_string().contains(problem), "{error}");
    }
}
