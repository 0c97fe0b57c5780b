//! Network integration tests against the real kernel. Each test runs in its own network namespaces. They
//! require root, `ip`, `nft`, `unshare`, `curl`, `tcpdump` and `busybox`.

mod dns;
mod dual_stack;
mod engine_rules;
mod features;
mod firewall;
mod fixture;
mod hosts;
mod netns;
mod packets;
mod reconciler;
mod repair;
mod scale;
mod wireguard;
