//! Tests that span several modules.

pub mod fake_manager;
mod line;
mod live;
