//! Tests that span several modules.

mod invalid;
mod round_trip;
