//! Probes the kernel for optional features, using requests that change no state.

use std::collections::BTreeSet;
use std::path::Path;

use rtnetlink::packet_route::RouteNetlinkMessage as Message;
use rtnetlink::packet_route::link::{InfoKind, LinkAttribute, LinkInfo, LinkMessage};

use super::features::KernelFeature;
use super::linux::{CREATE, LinuxKernel, is_unsupported};
use super::userspace::TUN;
use super::wireguard_netlink::WireguardNetlink;
use super::{KernelError, messages, nft};
use crate::network::model::addressing::IpFamily;
use crate::network::model::naming;
use crate::network::model::{RoutingAction, RoutingRule};

impl LinuxKernel {
    pub(super) async fn probe_features(&self) -> BTreeSet<KernelFeature> {
        let mut missing = nft::missing_features(&self.nft_pids).await;
        let is_unsupported_result =
            |result: Result<(), KernelError>| result.is_err_and(|error| is_unsupported(&error));
        // Without a VNI the request always fails. A kernel without VXLAN fails it earlier, with a different
        // error.
        let mut tunnel = LinkMessage::default();
        tunnel.attributes = vec![LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Vxlan)])];
        let tunnel = Message::NewLink(tunnel);
        if is_unsupported_result(self.change(tunnel, CREATE, "probe for VXLAN support").await) {
            missing.insert(KernelFeature::Vxlan);
        }
        // Deleting a rule at an unused priority is harmless.
        let rule = Message::DelRule(messages::rule(&RoutingRule {
            family: IpFamily::V4,
            preference: naming::RULE_END + 1,
            input_device: None,
            mark: None,
            action: RoutingAction::Nop,
        }));
        if is_unsupported_result(self.change(rule, 0, "probe for policy routing support").await) {
            missing.insert(KernelFeature::PolicyRouting);
        }
        let has_kernel_wireguard = tokio::task::spawn_blocking(|| WireguardNetlink::open().is_ok());
        if !has_kernel_wireguard.await.unwrap_or_default() && !Path::new(TUN).exists() {
            missing.insert(KernelFeature::Wireguard);
        }
        missing
    }
}
