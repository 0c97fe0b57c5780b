//! The events that take a host out of service: the loss of its link or its power, and a drain.

use shoal_core::state::Transaction;
use shoal_proto::object::node::{Availability, Node};

use super::events::SETTLE_MS;
use super::site::{Reply, Site, refuse_if};
use super::story::HOSTS;

impl Site<'_> {
    pub(super) fn is_drained(&self, host: usize) -> bool {
        let node = self.state().node(self.node(host));
        node.is_some_and(|node| node.plan.availability == Availability::Drain)
    }

    fn require_other_host(&self, host: usize) -> Reply {
        refuse_if(
            (0..HOSTS).all(|other| other == host || !self.is_up(other) || self.is_drained(other)),
            "no host would be left",
        )
    }

    pub(super) fn cut_off(&mut self, host: usize) -> Reply {
        self.require_other_host(host)?;
        self.record_absence(host);
        self.world.unplug(host);
        // A stream cannot continue after it has lost messages.
        self.world.break_session(host);
        Ok(())
    }

    pub(super) fn power_off(&mut self, host: usize) {
        self.world.cut_power(host);
        self.leases[host].clear();
    }

    pub(super) fn bring_back(&mut self, host: usize) {
        if !self.removed.contains(&host) {
            self.world.restore_link(host);
            self.world.power_on(host);
        }
    }

    pub(super) fn reboot(&mut self, host: usize) -> Reply {
        self.cut_off(host)?;
        self.power_off(host);
        self.await_detection();
        self.run_for(SETTLE_MS);
        self.bring_back(host);
        Ok(())
    }

    pub(super) fn drain(&mut self, host: usize) -> Reply {
        self.require_other_host(host)?;
        self.set_availability(|other| other == host, Availability::Drain);
        Ok(())
    }

    pub(super) fn set_availability(
        &mut self,
        is_selected: impl Fn(usize) -> bool,
        availability: Availability,
    ) {
        let mut transaction = Transaction::new();
        for node in self.state().nodes() {
            if is_selected(self.host_of(node.id)) && node.plan.availability != availability {
                let mut node = Node::clone(node);
                node.plan.availability = availability;
                transaction.put(node);
            }
        }
        self.commit(transaction);
    }
}
