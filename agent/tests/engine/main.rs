//! Integration tests against a private Docker Engine: container configuration as seen from inside, and task
//! lifecycles under the agent loop.

mod anonymous;
mod bed;
mod container_spec;
mod exec;
mod failures;
mod health;
mod lifecycle;
mod mounts;
mod network;
mod node;
mod pull;
mod selinux;
mod usage;
mod volumes;
