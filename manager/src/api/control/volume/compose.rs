//! Collects the mounts of the nodes' Compose projects, so that a deploy does not start empty beside a project's data.

use shoal_core::state::State;
use shoal_proto::wire;

use crate::api::redact::Redactor;
use crate::dispatcher::volumes::NodeVolumes;
use crate::names::node_name;

pub(super) fn mounts(state: &State, reports: &NodeVolumes, redactor: &Redactor) -> Vec<wire::ComposeMount> {
    let mut mounts = Vec::new();
    for (node, report) in reports {
        let reported = report.iter().flat_map(|report| &report.compose_mounts);
        let visible = reported.filter(|mount| redactor.manages(Some(&mount.project)));
        mounts.extend(visible.map(|mount| wire::ComposeMount {
            hostname: node_name(state, *node),
            ..mount.clone()
        }));
    }
    mounts
}
