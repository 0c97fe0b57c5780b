//! Tests of shell completion, without a cluster (`line`) and against a fake manager (`live`).

pub mod fake_manager;
mod line;
mod live;
