//! Runs the real proxy on loopback, between test clients, a fake agent and fake tasks.
#![cfg(test)]

mod access;
mod lifecycle;
mod protocols;
mod rig;
mod task;
