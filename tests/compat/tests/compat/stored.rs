//! Checks that each release's sampled log entries, snapshots and agent stores decode to the same values, and
//! re-encode to the same bytes at that release's level.
//!
//! A level is the set of stored fields that a release knows. `write_fixtures.rs` recorded the log and the
//! snapshot both in the positional stored encoding and with field names (`named`), which detects swapped
//! fields.

use anyhow::Result;
use serde::Serialize;
use shoal_agent::task::store::StateStore;
use shoal_compat::fixtures::{self, Log, Snapshot};
use shoal_core::state::template_digest;
use shoal_core::state::{Object, Proposal, State};
use shoal_proto::level;

use crate::{RELEASES, Release, assert_same_bytes};

/// Encodes `value` with field names at the release's level. Fails if a newer field has a non-default value.
fn named(release: &Release, value: &impl Serialize) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    level::encode_named(&mut bytes, release.level, value)?;
    Ok(bytes)
}

#[test]
fn log_entries_keep_their_values_and_their_bytes() -> Result<()> {
    for release in &RELEASES {
        let log: Log = fixtures::read(&release.path("log.msgpack.gz"))?;
        for (position, entry) in log.entries.iter().enumerate() {
            let proposal = Proposal::from_bytes(&entry.bytes)?;
            assert_same_bytes(
                &format!("the content of entry {position}"),
                &named(release, &proposal)?,
                &entry.named,
            );
            assert_same_bytes(&format!("entry {position}"), &proposal.to_bytes()?, &entry.bytes);
        }
    }
    Ok(())
}

#[test]
fn released_log_replays_to_the_same_results_and_state() -> Result<()> {
    for release in &RELEASES {
        let log: Log = fixtures::read(&release.path("log.msgpack.gz"))?;
        let mut state = State::default();
        for (index, entry) in (1..).zip(&log.entries) {
            let applied = state.apply(index, &Proposal::from_bytes(&entry.bytes)?);
            let results = named(release, &(applied.results, applied.repeated))?;
            assert_same_bytes(&format!("the result of entry {index}"), &results, &entry.results);
        }
        assert_same_bytes("the final state", &state.to_snapshot()?, &log.final_state);
    }
    Ok(())
}

#[test]
fn released_snapshot_round_trips() -> Result<()> {
    for release in &RELEASES {
        let snapshot: Snapshot = fixtures::read(&release.path("snapshot.msgpack.gz"))?;
        let state = State::from_snapshot(&snapshot.bytes)?;
        let objects: Vec<_> = state.objects().collect();
        assert_same_bytes("the objects", &named(release, &objects)?, &snapshot.named);
        assert_same_bytes("the snapshot", &state.to_snapshot()?, &snapshot.bytes);
    }
    Ok(())
}

/// A changed digest would replace every task at the first deploy after an upgrade.
#[test]
fn task_templates_keep_their_digests() -> Result<()> {
    for release in &RELEASES {
        let snapshot: Snapshot = fixtures::read(&release.path("snapshot.msgpack.gz"))?;
        let digest = |object| match object {
            Object::Revision(revision) => Some(template_digest(&revision.template)),
            _ => None,
        };
        let digests: Vec<_> = State::from_snapshot(&snapshot.bytes)?
            .objects()
            .filter_map(digest)
            .collect();
        assert!(!digests.is_empty());
        assert_eq!(digests, snapshot.template_digests);
    }
    Ok(())
}

#[test]
fn agent_stores_keep_their_values_and_their_bytes() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (store, path) = (
        StateStore::new(directory.path()),
        directory.path().join("agent.state"),
    );
    for release in &RELEASES {
        for file in fixtures::read::<Vec<Vec<u8>>>(&release.path("agent-stores.msgpack.gz"))? {
            std::fs::write(&path, &file)?;
            store.save(&store.load()?)?;
            assert_same_bytes("the agent's store", &std::fs::read(&path)?, &file);
        }
    }
    Ok(())
}
