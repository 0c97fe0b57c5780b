//! Tests that span several modules.

pub(crate) mod bed;
mod group;
mod history;
