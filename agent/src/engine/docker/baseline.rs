//! Decides whether an anonymous volume still holds only the files that the Engine copied from the image.
//!
//! Before the container starts, the agent stores a summary of the files beside the data, where the Engine deletes it
//! with the volume:
//!
//! ```text
//! /var/lib/docker/volumes/NAME/_data            the files that containers see
//! /var/lib/docker/volumes/NAME/shoal-baseline   the summary, or the verdict that the volume is written
//! ```
//!
//! The summary covers names, sizes and modification times. It omits owners and modes, which entry points set, as well
//! as sockets, pipes and the mount points that the runtime creates. A scan reads no more entries than the image has.
//!
//! A container that an older agent started has no summary. Its files are compared with the time of its start.

use std::io::{self, Write as _};
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, StatxTimestamp, statx};
use serde::{Deserialize, Serialize};

const FILE_NAME: &str = "shoal-baseline";

/// Seconds and nanoseconds since the Unix epoch.
pub(super) type FileTime = (i64, u32);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Baseline {
    Image {
        mount_points: Vec<PathBuf>,
        summary: TreeSummary,
    },
    Written,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct TreeSummary {
    entries: u64,
    /// The sum of the entries' checksums, which does not depend on their order.
    checksum: u64,
}

struct FileFacts {
    kind: FileType,
    size: u64,
    modified: FileTime,
    /// The time of the creation. That of the last change of any kind, if the file system has none.
    born: FileTime,
}

impl FileFacts {
    fn read(path: &Path) -> io::Result<Self> {
        let wanted = StatxFlags::BASIC_STATS | StatxFlags::BTIME;
        let found = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, wanted)?;
        let time = |time: StatxTimestamp| (time.tv_sec, time.tv_nsec);
        let has_birth = found.stx_mask & StatxFlags::BTIME.bits() != 0;
        Ok(Self {
            kind: FileType::from_raw_mode(found.stx_mode.into()),
            size: found.stx_size,
            modified: time(found.stx_mtime),
            born: time(if has_birth {
                found.stx_btime
            } else {
                found.stx_ctime
            }),
        })
    }
}

/// The files of one volume on the host.
pub(super) struct VolumeTree {
    pub(super) data: PathBuf,
    /// The container's other mounts, relative to `data`.
    pub(super) mount_points: Vec<PathBuf>,
}

impl VolumeTree {
    fn file(&self) -> PathBuf {
        self.data.with_file_name(FILE_NAME)
    }

    fn baseline(&self) -> Option<Baseline> {
        serde_json::from_slice(&std::fs::read(self.file()).ok()?).ok()
    }

    pub(super) fn has_baseline(&self) -> bool {
        self.file().exists()
    }

    /// Stores the summary of a volume whose container has not started. The first summary stays, because a later one
    /// may overlap with the start.
    pub(super) fn take_baseline(&self) -> io::Result<()> {
        if self.has_baseline() {
            return Ok(());
        }
        let text = serde_json::to_vec(&Baseline::Image {
            mount_points: self.mount_points.clone(),
            summary: summarize(&self.data, &self.mount_points, u64::MAX)?,
        })?;
        match std::fs::File::create_new(self.file()) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            file => file?.write_all(&text),
        }
    }

    /// Returns whether the volume has ever been found changed. One that cannot be read has. Without a baseline, the
    /// files that are newer than `started` are changes.
    pub(super) fn is_written(&self, started: FileTime) -> bool {
        let is_changed = match self.baseline() {
            Some(Baseline::Written) => return true,
            Some(Baseline::Image {
                mount_points,
                summary,
            }) => summarize(&self.data, &mount_points, summary.entries).map(|found| found != summary),
            None => self.has_files_after(started),
        };
        let is_written = is_changed.unwrap_or(true);
        if is_written {
            self.mark_written();
        }
        is_written
    }

    pub(super) fn mark_written(&self) {
        if self.baseline() == Some(Baseline::Written) {
            return;
        }
        let text = serde_json::to_vec(&Baseline::Written).unwrap_or_default();
        if let Err(error) = std::fs::write(self.file(), text) {
            tracing::debug!(path = %self.data.display(), %error, "cannot record that a volume is written");
        }
    }

    fn has_files_after(&self, started: FileTime) -> io::Result<bool> {
        let walked = walk(&self.data, &self.mount_points, |_, facts| {
            if facts.born > started || (facts.kind != FileType::Directory && facts.modified > started) {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        });
        Ok(walked?.is_break())
    }
}

/// Returns a time between the Engine's copy and the container's first write, or zero if it is unknown. The Engine writes
/// the `hostname` file in that period, whereas `StartedAt` may be later than the first write.
pub(super) fn start_time(hostname_file: &Path) -> FileTime {
    FileFacts::read(hostname_file).map_or((0, 0), |facts| facts.born.min(facts.modified))
}

/// Summarizes a tree. Stops as soon as it has more than `entries_max` entries.
fn summarize(root: &Path, mount_points: &[PathBuf], entries_max: u64) -> io::Result<TreeSummary> {
    let mut summary = TreeSummary::default();
    let walked = walk(root, mount_points, |path, facts| {
        let mut checksum = flate2::Crc::new();
        checksum.update(path.as_os_str().as_bytes());
        if facts.kind != FileType::Directory {
            let (seconds, nanos) = facts.modified;
            checksum.update(format!("\0{} {seconds} {nanos}", facts.size).as_bytes());
        }
        summary.entries += 1;
        summary.checksum = summary.checksum.wrapping_add(checksum.sum().into());
        if summary.entries > entries_max {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    });
    walked.map(|_| summary)
}

/// Passes each entry that may be data to `visit`, with its path relative to `root`.
fn walk(
    root: &Path,
    mount_points: &[PathBuf],
    mut visit: impl FnMut(&Path, &FileFacts) -> ControlFlow<()>,
) -> io::Result<ControlFlow<()>> {
    let mut pending = vec![PathBuf::new()];
    while let Some(directory) = pending.pop() {
        for entry in std::fs::read_dir(root.join(&directory))? {
            let path = directory.join(entry?.file_name());
            let facts = FileFacts::read(&root.join(&path))?;
            if mount_points.contains(&path) || matches!(facts.kind, FileType::Socket | FileType::Fifo) {
                continue;
            }
            let leads_to_mount = mount_points.iter().any(|point| point.starts_with(&path));
            if !leads_to_mount && visit(&path, &facts).is_break() {
                return Ok(ControlFlow::Break(()));
            }
            if facts.kind == FileType::Directory {
                pending.push(path);
            }
        }
    }
    Ok(ControlFlow::Continue(()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a volume counts as written after `script` has run in it.
    fn is_written_by(script: &str, has_baseline: bool) -> bool {
        let volume = tempfile::tempdir().unwrap();
        let run = |script: &str| {
            let mut shell = std::process::Command::new("sh");
            assert!(
                shell
                    .args(["-ec", script])
                    .current_dir(&volume)
                    .status()
                    .unwrap()
                    .success()
            );
        };
        run("mkdir -p _data/conf; echo 1 > _data/conf/a; touch -t 200101010000 _data/conf/a; touch hostname");
        let tree = VolumeTree {
            data: volume.path().join("_data"),
            mount_points: vec!["run/secret".into()],
        };
        if has_baseline {
            tree.take_baseline().unwrap();
        }
        run(&format!("sleep 0.03; cd _data; {script}"));
        let started = start_time(&volume.path().join("hostname"));
        let is_written = tree.is_written(started);
        run("rm -f _data/new");
        assert_eq!(tree.is_written(started), is_written, "the verdict stays");
        is_written
    }

    #[test]
    fn only_a_change_of_the_content_counts() {
        for has_baseline in [true, false] {
            for script in [
                "touch new",
                "mkdir sub",
                "echo 2 > conf/a",
                "cp -p conf/a conf/b",
                "rm -r ../_data",
            ] {
                assert!(is_written_by(script, has_baseline), "{script}");
            }
            for script in [
                "true",
                "mkfifo pipe",
                "mkdir run; touch run/secret",
                "touch test; rm test",
            ] {
                assert!(!is_written_by(script, has_baseline), "{script}");
            }
        }
        assert!(is_written_by("rm conf/a", true) && is_written_by("mv conf/a conf/b", true));
        assert!(!is_written_by("chmod -R go-rx .", true));
    }
}
