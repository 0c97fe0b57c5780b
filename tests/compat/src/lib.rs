//! Shared by the program that writes a release's fixtures and the tests that read them. See `README.md`.

pub mod fixtures;
pub mod interface;
pub mod manager_dir;
pub mod sampler;
