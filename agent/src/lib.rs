#![doc = include_str!("../README.md")]

pub mod agent;
mod atomic_file;
mod channel;
pub mod clock;
pub mod daemon;
pub mod docker_socket;
mod dockerd;
pub mod engine;
#[cfg(feature = "fake")]
pub mod fake_host;
pub mod handle;
mod ingress;
mod inherited_fds;
pub mod lease;
pub mod log_archive;
pub mod network;
pub mod reporter;
pub mod secrets;
pub mod session;
pub mod task;
pub mod volumes;

#[cfg(test)]
mod testing;
