//! Decides on backups to a bucket. The manager's `controllers/backups.rs` performs them.
//!
//! ```text
//! idle ─► queued ─► begun ─► upload open ─► held ─► released ─► idle, with a result
//!           ▲         └───────────┴──────────┴─────────┘
//!           └───────────────── a new leader
//! ```
//!
//! Each step is stored in the subject's series. Only a backup with `stop` has a hold: the orchestrator then stops
//! the tasks that mount the volume, and the scheduler keeps their replacements pending.

pub mod agenda;
pub mod run;
pub mod source;
