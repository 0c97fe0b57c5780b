//! Queries of notifiers and their queue.

use std::sync::Arc;

use shoal_proto::object::notification::{Notifier, Outbox};

use super::State;

impl State {
    pub fn notifier(&self, name: &str) -> Option<&Arc<Notifier>> {
        self.tables.notifiers.get(name)
    }

    pub fn notifiers(&self) -> impl Iterator<Item = &Arc<Notifier>> {
        self.tables.notifiers.iter()
    }

    pub fn outbox(&self) -> Option<&Arc<Outbox>> {
        self.tables.outbox.get(&())
    }
}
