//! Derives conntrack filters from views: the connections that reach a task, and those to delete after a view
//! change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use shoal_proto::id::TaskId;

use super::kernel::{Ended, Led};
use super::side::Side;
use super::view::{self, Endpoint, EndpointState, View};

/// Returns the filter for a task's published-port connections, or `None` if the task is not in the view.
pub(super) fn led_to(view: &View, task: TaskId) -> Option<Led> {
    let end = view.endpoints.get(&task)?;
    let blocks = |side: Side| {
        let networks = view.networks.values();
        networks.map(move |network| side.block(network.subnet))
    };
    Some(Led {
        to: sides(view).flat_map(|side| on_side(end, side)).collect(),
        within: sides(view).flat_map(blocks).collect(),
    })
}

/// Returns the local tasks that receive new connections.
pub(super) fn open(view: &View) -> BTreeSet<TaskId> {
    let ready = view::own(view).filter(|(_, end)| end.state == EndpointState::Ready);
    ready.map(|(task, _)| task).collect()
}

/// Returns the addresses of the tasks that were removed or stopped being ready between two views.
pub(super) fn ended(before: Option<&View>, after: Option<&View>) -> Ended {
    let none = BTreeMap::new();
    let (old, new) = (
        before.map_or(&none, |view| &view.endpoints),
        after.map_or(&none, |view| &view.endpoints),
    );
    let mut ended = Ended::default();
    let sides: Vec<_> = before.into_iter().flat_map(sides).collect();
    for (task, end) in old {
        let addresses = sides.iter().flat_map(|side| on_side(end, *side));
        match new.get(task) {
            None => ended.gone.extend(addresses),
            Some(now) if now.state == EndpointState::Aside && end.state == EndpointState::Ready => {
                ended.aside.extend(addresses);
            }
            Some(_) => {}
        }
    }
    ended
}

/// Returns the IP families in which tasks are reachable.
fn sides(view: &View) -> impl Iterator<Item = Side> {
    let six = view.overlay.prefix.map(Side::V6);
    let six = six.filter(|_| view.networks.values().any(|network| network.prefix.is_some()));
    [Side::V4].into_iter().chain(six)
}

/// Returns a task's addresses in one family.
fn on_side(end: &Endpoint, side: Side) -> impl Iterator<Item = IpAddr> {
    end.addresses.values().map(move |address| side.address(*address))
}
