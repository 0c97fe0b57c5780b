//! Probes the kernel for optional features, using requests that change no state.

use std::collections::BTreeSet;
use std::path::Path;

use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use rtnetlink::packet_route::RouteNetlinkMessage as Message;
use rtnetlink::packet_route::link::{InfoKind, LinkAttribute, LinkInfo, LinkMessage};

use super::generic::Generic;
use super::linux::{Linux, is_lacking};
use super::program::TUN;
use super::{KernelError, messages, nft};
use crate::network::features::Feature;
use crate::network::model::{Rule, RuleStep};
use crate::network::ours;
use crate::network::side::Family;

impl Linux {
    pub(super) async fn ask_for_features(&self) -> BTreeSet<Feature> {
        let mut lacking = nft::lacking(&self.runs).await;
        let refused = |asked: Result<(), KernelError>| asked.is_err_and(|error| is_lacking(&error));
        // Without a VNI the request always fails. A kernel without VXLAN fails it earlier, with a different
        // error.
        let mut tunnel = LinkMessage::default();
        tunnel.attributes = vec![LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Vxlan)])];
        let (tunnel, flags) = (Message::NewLink(tunnel), NLM_F_CREATE | NLM_F_EXCL);
        if refused(self.change(tunnel, flags, "a tunnel without a number").await) {
            lacking.insert(Feature::Vxlan);
        }
        // Deleting a rule at an unused priority is harmless.
        let rule = Message::DelRule(messages::rule(&Rule {
            family: Family::V4,
            preference: ours::RULE_END + 1,
            from: None,
            mark: None,
            step: RuleStep::Nothing,
        }));
        if refused(self.change(rule, 0, "removal of a rule that is not there").await) {
            lacking.insert(Feature::PolicyRouting);
        }
        let kernel_seals = tokio::task::spawn_blocking(|| Generic::open().is_ok());
        if !kernel_seals.await.unwrap_or_default() && !Path::new(TUN).exists() {
            lacking.insert(Feature::Sealing);
        }
        lacking
    }
}
