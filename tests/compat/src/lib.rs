//! Code shared by the fixture writer and the compatibility tests. See `README.md`.

pub mod fixtures;
pub mod interface;
pub mod manager_dir;
pub mod sampler;
