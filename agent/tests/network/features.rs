//! Tests that kernel feature detection leaves the kernel's state unchanged.

use shoal_agent::network::features::Feature;
use shoal_agent::network::kernel::Kernel as _;
use shoal_agent::network::kernel::linux::Linux;

use crate::alone::{alone, run};

#[test]
fn a_kernel_is_asked_for_what_it_lacks_and_stays_as_it_is() {
    alone(async || {
        let look = "ip -br link; ip rule; nft list ruleset";
        let before = run(look);
        let kernel = Linux::open().expect("netlink");
        let lacking = kernel.lacking().await;
        // Only bridge filtering may be missing. The other network tests need all remaining features.
        let known = |feature: &Feature| *feature == Feature::Fence;
        assert!(lacking.iter().all(known), "{lacking:?}");
        assert_eq!(run(look), before);
    });
}
