//! Runs the real proxy on loopback, between test clients, a fake agent and fake tasks.
#![cfg(test)]

mod access;
mod balancers;
mod lifecycle;
mod options;
mod protocols;
mod rig;
mod task;
