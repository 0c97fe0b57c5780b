//! Writes the compatibility fixtures of the release that it is built from. Run by `tests/compat/record`.
//!
//! Later builds must read these fixtures unchanged. Most hold values from `Sampler`, whose `cover` generates
//! values of a type until every enum variant has occurred. `Sampler::new(N)` uses N distinct ids: with 3 the
//! objects refer to each other, and with `u64::MAX` they rarely collide. A level is the version of the set of
//! stored fields.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use shoal_agent::task::store::{PersistedState, StateStore};
use shoal_compat::fixtures::{self, Entry, Log, Snapshot, SnapshotLayout, StoredTypes};
use shoal_compat::sampler::Sampler;
use shoal_compat::{interface, manager_dir};
use shoal_core::state::template_digest;
use shoal_core::state::{Change, FORMAT, LEVEL, Object, Proposal, State};
use shoal_manager::raft::RaftConfig;

#[tokio::main]
async fn main() -> Result<()> {
    let mut arguments = std::env::args_os().skip(1).map(PathBuf::from);
    let usage = "usage: write-fixtures SAMPLE_HOST_DIRECTORY OUTPUT_DIRECTORY";
    let host = arguments.next().context(usage)?;
    let output = arguments.next().context(usage)?;

    fixtures::write(&output.join("log.msgpack.gz"), &log()?)?;
    fixtures::write(&output.join("snapshot.msgpack.gz"), &snapshot()?)?;
    fixtures::write(&output.join("agent-stores.msgpack.gz"), &agent_stores()?)?;
    fs::write(
        output.join("stored-types.json"),
        serde_json::to_vec(&StoredTypes::current())?,
    )?;
    fs::write(output.join("api.binpb"), interface::api_descriptor()?)?;
    let facts: String = interface::facts().into_iter().map(|fact| fact + "\n").collect();
    fs::write(output.join("interface.txt"), facts)?;

    record_manager(&host.join("plain"), None).await?;
    let unlock_key = fs::read_to_string(host.join("locked/unlock-key"))?;
    record_manager(&host.join("locked"), Some(unlock_key.trim())).await
}

/// Replaces a sampled cluster level, which is arbitrary, with the level of this build.
fn correct_level(object: &mut Object) {
    if let Object::Cluster(cluster) = object {
        Arc::make_mut(cluster).level = LEVEL;
    }
}

/// Builds the log fixture. Each sampled proposal is followed by a copy without guards, so that its changes
/// are applied too.
fn log() -> Result<Log> {
    let (mut state, mut entries) = (State::default(), Vec::new());
    for (number, mut proposal) in Sampler::new(3).cover::<Proposal>().into_iter().enumerate() {
        (proposal.format, proposal.level) = (FORMAT, LEVEL);
        // Only every tenth proposal keeps its request id.
        proposal.request = proposal.request.filter(|_| number % 10 == 0);
        if let Change::Put(object) = &mut proposal.transactions[0].changes[0] {
            correct_level(object);
        }
        let mut unguarded = proposal.clone();
        unguarded.transactions[0].guards.clear();
        for proposal in [proposal, unguarded] {
            let applied = state.apply(state.index() + 1, &proposal);
            entries.push(Entry {
                bytes: proposal.to_bytes()?,
                named: rmp_serde::to_vec_named(&proposal)?,
                results: rmp_serde::to_vec_named(&(applied.results, applied.repeated))?,
            });
        }
    }
    let final_state = state.to_snapshot()?;
    Ok(Log { entries, final_state })
}

/// Builds the snapshot fixture by merging the objects, blobs and idempotency records of all sampled
/// snapshots.
fn snapshot() -> Result<Snapshot> {
    let parts = Sampler::new(u64::MAX).cover::<SnapshotLayout>().into_iter();
    let mut whole = parts
        .reduce(|mut whole, (.., objects, blobs, records)| {
            let (.., all_objects, all_blobs, all_records) = &mut whole;
            all_objects.extend(objects);
            all_blobs.extend(blobs);
            all_records.extend(records);
            whole
        })
        .context("nothing was sampled")?;
    let (_, _, _, objects, _, _) = &mut whole;
    objects.iter_mut().for_each(correct_level);
    // Load the merged layout, with the format and level header of a snapshot, and record what this build
    // writes for that state.
    let mut bytes = [FORMAT.to_be_bytes().as_slice(), &LEVEL.to_be_bytes()].concat();
    rmp_serde::encode::write(&mut bytes, &whole)?;
    let state = State::from_snapshot(&bytes)?;
    let digest = |object| match object {
        Object::Revision(revision) => Some(template_digest(&revision.template)),
        _ => None,
    };
    Ok(Snapshot {
        bytes: state.to_snapshot()?,
        named: rmp_serde::to_vec_named(&state.objects().collect::<Vec<_>>())?,
        template_digests: state.objects().filter_map(digest).collect(),
    })
}

/// Returns the state file that an agent writes for each sampled state.
fn agent_stores() -> Result<Vec<Vec<u8>>> {
    let directory = tempfile::tempdir()?;
    let file = |saved: PersistedState| {
        StateStore::new(directory.path()).save(&saved)?;
        Ok(fs::read(directory.path().join("agent.state"))?)
    };
    Sampler::new(3).cover().into_iter().map(file).collect()
}

/// Adds a Raft snapshot to a manager's data directory, and writes the resulting state to `expected-state`.
async fn record_manager(data_dir: &Path, unlock_key: Option<&str>) -> Result<()> {
    let mut config = RaftConfig::new(data_dir.join("manager"));
    config.unlock = unlock_key.map(str::parse).transpose()?;
    config.snapshot.entries = 10;
    let state = manager_dir::open(config).await?;
    Ok(fs::write(data_dir.join("expected-state"), state.to_snapshot()?)?)
}
