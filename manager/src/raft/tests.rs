//! Tests of a whole Raft group. `bed` runs the group in one process.

pub(crate) mod bed;
mod full_disk;
mod group;
mod heartbeats;
mod history;
mod membership;
mod old_copy;
mod storage;
