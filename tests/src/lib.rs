#![doc = include_str!("../README.md")]

pub mod bed;
pub mod cluster;
pub mod guide;
pub mod loopback;
pub mod scenario;
pub mod transcript;
