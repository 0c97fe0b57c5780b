//! Tests that kernel feature detection leaves the kernel's state unchanged.

use shoal_agent::network::kernel::Kernel as _;
use shoal_agent::network::kernel::features::KernelFeature;
use shoal_agent::network::kernel::linux::LinuxKernel;

use crate::netns::{in_new_namespace, run};

#[test]
fn feature_detection_leaves_the_kernel_unchanged() {
    in_new_namespace(async || {
        let dump = "ip -br link; ip rule; nft list ruleset";
        let before = run(dump);
        let kernel = LinuxKernel::open().expect("netlink");
        let missing = kernel.missing_features().await;
        // Only bridge filtering may be missing. The other network tests need all remaining features.
        let is_optional = |feature: &KernelFeature| *feature == KernelFeature::BridgeFiltering;
        assert!(missing.iter().all(is_optional), "{missing:?}");
        assert_eq!(run(dump), before);
    });
}
