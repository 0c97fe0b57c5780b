//! Makes a deploy retry a service's failing slots without waiting for their backoff, because the operator may have
//! removed the cause.

use shoal_proto::object::service::Service;
use shoal_proto::time::Timestamp;

use crate::orchestrator::crash_loop;
use crate::state::{State, Transaction};

/// Adds the request for a retry to `transaction`, if a slot of the service is in a crash loop.
pub fn retry_failing_slots(transaction: &mut Transaction, state: &State, service: &Service, now: Timestamp) {
    let mut slots = state.slots_of(service.id);
    if slots.any(|slot| crash_loop::is_backing_off(state, slot, now)) {
        transaction.amend_service(service, |service| service.retried_at = Some(now));
    }
}
