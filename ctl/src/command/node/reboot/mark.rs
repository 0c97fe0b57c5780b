//! The node updates that store and remove the mark of a reboot.

use shoal_client::api::NodeUpdate;
use shoal_proto::object::node::Availability;
use shoal_proto::object::reboot::{LABEL, RebootMark};

/// Returns the update that stores the mark, and sets the availability if one is given.
pub(super) fn store_mark(mark: &RebootMark, availability: Option<Availability>) -> NodeUpdate {
    NodeUpdate {
        availability: availability.map(|value| value.to_string()).unwrap_or_default(),
        labels_add: [(LABEL.to_owned(), mark.to_string())].into(),
        ..NodeUpdate::default()
    }
}

/// Like [`store_mark`], but removes the mark.
pub(super) fn remove_mark(availability: Option<Availability>) -> NodeUpdate {
    NodeUpdate {
        availability: availability.map(|value| value.to_string()).unwrap_or_default(),
        labels_rm: vec![LABEL.to_owned()],
        ..NodeUpdate::default()
    }
}
