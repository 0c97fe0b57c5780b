//! Cluster tests. They run the packaged binaries on a test bed: Debian hosts in Linux namespaces, with real
//! systemd and real Docker Engines. They need root.
//!
//! A plain `#[test]` creates its own bed. The tests listed in a `scenarios!` invocation share one cluster and
//! run in the listed order, but each must also pass alone. `tests/README.md` describes the bed and how to run
//! the tests.

mod addresses;
mod applications;
mod bed;
mod command_line;
mod compat;
mod context;
mod dashboard;
mod data;
mod deploys;
mod dns;
mod docker_api;
mod doctor;
mod dual_stack;
mod encrypted;
mod end_to_end;
mod engine;
mod exit_code;
mod firewall;
mod first_request;
mod flags;
mod guarantees;
mod guide;
mod history;
mod host_faults;
mod host_loss;
mod https;
mod image_copies;
mod images;
mod ingress;
mod install;
mod keys;
mod manager_host;
mod manager_state;
mod membership;
mod mesh;
mod migrate;
mod monitoring;
mod network;
mod notifications;
mod observer;
mod offsite;
mod one_host;
mod one_writer;
mod operators;
mod outage;
mod packages;
mod pipeline;
mod plain_file;
mod preflight;
mod public_hosts;
mod readiness;
mod recipes;
mod restore;
mod schedules;
mod setup;
mod shutdown;
mod soak;
mod stacks;
mod strategies;
mod swarm_coexistence;
mod three_hosts;
mod traffic;
mod volume_move;
