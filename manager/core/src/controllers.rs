//! Decides the leader's background work, apart from scheduling. The manager's `controllers` perform it.
//!
//! Nobody waits for a response here, unlike in [`crate::ops`]. Each decision follows from the state and the time, so that
//! the next leader continues the work.

pub mod backup;
pub mod certificate;
pub mod encryption;
pub mod housekeeping;
pub mod image_copy;
pub mod image_prune;
pub mod notification;
pub mod operator_use;
pub mod rebalance;
pub mod scheduled_job;
pub mod stack_outcome;
pub mod volume_move;
pub mod volume_survey;
