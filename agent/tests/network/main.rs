//! Network integration tests against the real kernel. Each test runs in its own network namespaces. They
//! require root, `ip`, `nft`, `unshare`, `curl`, `tcpdump` and `busybox`.
//!
//! A view is the network state that the managers send to one node: its peers, networks, services and
//! endpoints. `fixture` builds a single host, and `packets::Bed` is a test bed of two nodes.

mod bans;
mod connections;
mod dns;
mod dual_stack;
mod engine_rules;
mod features;
mod firewall;
mod fixture;
mod gate;
mod hosts;
mod ingress;
mod netns;
mod packets;
mod reconciler;
mod repair;
mod scale;
mod wireguard;
