//! Network integration tests against the real kernel. Each test runs in its own network namespaces. They
//! require root, `ip`, `nft`, `unshare`, `curl`, `tcpdump` and `busybox`.

mod alone;
mod beside;
mod dual;
mod dual_beside;
mod dual_sealed;
mod engine_rules;
mod features;
mod hosts;
mod keep;
mod mend;
mod names;
mod packets;
mod sample;
mod sealed;
mod sealed_life;
mod size;
