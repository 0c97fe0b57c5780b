//! Invariant: only operators change a service's settings. The leader does so only as part of a stack
//! rollback.

use super::{Transition, changed_services, is_by_leader};

pub(super) fn check(transition: &Transition<'_>, violations: &mut Vec<String>) {
    for (before, after) in changed_services(transition) {
        if is_by_leader(transition, after) && before.settings != after.settings {
            violations.push(format!("the leader changed the settings of service {}", after.id));
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::Cause;
    use shoal_proto::object::service::SchedulingMode;

    use crate::fixture::Fixture;
    use crate::state::{Proposal, Transaction};

    #[test]
    fn detects_a_leader_that_scales_a_service() {
        let mut fixture = Fixture::new();
        let web = fixture.service("web", 1).id;
        let mut scaled = (**fixture.state.service(web).unwrap()).clone();
        scaled.settings.mode = SchedulingMode::Replicated { replicas: 2 };
        let mut transaction = Transaction::new();
        transaction.put(scaled);
        fixture.apply(&Proposal::new(fixture.now, Cause::default(), vec![transaction]));
        assert_eq!(fixture.violations(), ["settings"]);
    }
}
