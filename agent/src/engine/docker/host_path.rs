//! Finds the kind of storage behind a path on the host.
//!
//! Any access to a network file system can hang for good. The kind therefore comes from the mount table, and symbolic
//! links are followed only up to the first file system that may hang.

use std::collections::BTreeMap;
use std::fs::DirEntry;
use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use shoal_proto::object::data::Storage;

use crate::engine::data::HostPath;

/// The time after which a file system counts as hanging.
const PATIENCE: Duration = Duration::from_secs(3);
/// The kernel's limit on the symbolic links in one path.
const LINKS_MAX: u32 = 40;
/// The file systems that several hosts mount at once, without the prefix `fuse.`.
const NETWORK_TYPES: &str = "9p afs beegfs blobfuse blobfuse2 ceph ceph-fuse cifs cubefs curlftpfs davfs gcsfuse geesefs \
    gfs2 glusterfs goofys gpfs juicefs lizardfs lustre mfs moosefs nfs nfs4 ocfs2 orangefs pvfs2 quobyte rclone s3fs \
    seaweedfs smb3 smbfs sshfs wekafs";

/// A line of the kernel's mount table.
struct MountEntry {
    source: String,
    point: PathBuf,
    fs_type: String,
}

impl MountEntry {
    fn is_network(&self) -> bool {
        let name = self.fs_type.trim_start_matches("fuse.").to_ascii_lowercase();
        // A FUSE program that sets no subtype shows only its server or its own name.
        let has_server = self.source.contains(':') || self.source == "mountpoint-s3";
        let mut names = NETWORK_TYPES.split(' ');
        (name == "fuse" && has_server) || names.any(|known| known == name || known == self.source)
    }

    fn may_hang(&self) -> bool {
        self.fs_type.starts_with("fuse") || self.is_network()
    }
}

struct MountTable(Vec<MountEntry>);

impl MountTable {
    fn read() -> Self {
        let table = std::fs::read("/proc/self/mounts").unwrap_or_default();
        Self::parse(&String::from_utf8_lossy(&table))
    }

    fn parse(text: &str) -> Self {
        let entries = text.lines().filter_map(|line| {
            let mut fields = line.split(' ');
            Some(MountEntry {
                source: fields.next()?.to_owned(),
                point: fields.next()?.replace("\\040", " ").replace("\\134", "\\").into(),
                fs_type: fields.next()?.to_owned(),
            })
        });
        Self(entries.collect())
    }

    /// Returns the file system of a path that has no symbolic links. Of several at one point, the last is on top.
    fn holder(&self, path: &Path) -> Option<&MountEntry> {
        let above = self.0.iter().filter(|entry| path.starts_with(&entry.point));
        above.max_by_key(|entry| entry.point.as_os_str().len())
    }

    /// Follows the symbolic links in `path` that are on local file systems.
    fn resolve(&self, path: &Path, links_left: u32) -> PathBuf {
        let mut resolved = PathBuf::new();
        let mut rest = path.components();
        while let Some(component) = rest.next() {
            if component == Component::ParentDir {
                resolved.pop();
                continue;
            }
            resolved.push(component);
            if self.holder(&resolved).is_some_and(MountEntry::may_hang) {
                return resolved.join(rest.as_path());
            }
            if let Some(target) = resolved.read_link().ok().filter(|_| links_left > 0) {
                resolved.pop();
                return self.resolve(&resolved.join(target).join(rest.as_path()), links_left - 1);
            }
        }
        resolved
    }

    /// Returns the storage of a path without any access to it.
    fn listed_storage(&self, path: &Path) -> Storage {
        match self.holder(path) {
            Some(entry) if entry.is_network() => Storage::Network,
            Some(entry) if entry.point == path => Storage::MountPoint,
            _ => Storage::Local,
        }
    }

    fn storage(&self, path: &Path) -> Storage {
        let path = self.resolve(path, LINKS_MAX);
        let is_safe = !self.holder(&path).is_some_and(MountEntry::may_hang);
        if is_safe
            && path
                .metadata()
                .is_ok_and(|found| !found.is_dir() && !found.is_file())
        {
            return Storage::Special;
        }
        self.listed_storage(&path)
    }

    /// Returns the state of a path that exists.
    fn describe(&self, path: &Path) -> HostPath {
        match self.storage(path) {
            Storage::Local if self.has_no_files(&self.resolve(path, LINKS_MAX)) => HostPath::Empty,
            storage => HostPath::Found(storage),
        }
    }

    /// Returns whether `directory` has only directories below it, such as those that the Engine creates for other mounts.
    /// It enters no other file system, and none that may hang.
    fn has_no_files(&self, directory: &Path) -> bool {
        let is_off_limits = |entry: &MountEntry| entry.may_hang() || entry.point == directory;
        let is_bare = |entry: DirEntry| {
            entry.file_type().is_ok_and(|kind| kind.is_dir()) && self.has_no_files(&entry.path())
        };
        !self.holder(directory).is_some_and(is_off_limits)
            && (directory.read_dir()).is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(is_bare)))
    }
}

/// Returns the storage of each source of a container's bind mounts.
pub(super) async fn storages(container: &str, sources: Vec<PathBuf>) -> Vec<Storage> {
    if sources.is_empty() {
        return Vec::new();
    }
    let paths = sources.clone();
    let classified = run_in_time(container, move || {
        let table = MountTable::read();
        paths.iter().map(|path| table.storage(path)).collect()
    });
    classified.await.unwrap_or_else(|| {
        let table = MountTable::read();
        sources.iter().map(|path| table.listed_storage(path)).collect()
    })
}

/// Looks for a path, which also mounts its file system if that has an automount.
pub(super) async fn find(source: &str) -> HostPath {
    let path = PathBuf::from(source);
    let found = run_in_time(source, move || {
        // Only a lookup inside a directory triggers its automount. For a file it fails with another error.
        match path.join(".").metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => HostPath::Missing,
            _ => MountTable::read().describe(&path),
        }
    });
    found.await.unwrap_or(HostPath::Unresponsive)
}

/// Runs `work` on a blocking thread, and gives up after [`PATIENCE`]. Calls with the same `subject` run one at a time,
/// so that retries do not use up the threads.
async fn run_in_time<T: Send + 'static>(
    subject: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    static TURNS: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>> = Mutex::new(BTreeMap::new());
    let turn = {
        let mut turns = TURNS.lock().unwrap_or_else(PoisonError::into_inner);
        turns.retain(|_, turn| Arc::strong_count(turn) > 1);
        Arc::clone(turns.entry(subject.to_owned()).or_default())
    };
    let run = async {
        let turn = turn.lock_owned().await;
        let finished = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            work()
        });
        finished.await.ok()
    };
    tokio::time::timeout(PATIENCE, run).await.ok().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topmost_file_system_decides() {
        let table = MountTable::parse(
            "/dev/sda1 / ext4 rw 0 0\nsystemd-1 /m/auto autofs rw 0 0\nnas:/x /m/auto nfs4 rw 0 0\n\
             /dev/sdb /m/auto/disk xfs rw 0 0\n//nas/a /m/my\\040share cifs rw 0 0\nh:v /m/gluster fuse.glusterfs rw 0 0\n\
             a:b /m/pool fuse.mergerfs rw 0 0\nhttps://dav /m/dav fuse rw 0 0\n",
        );
        for path in ["/m/auto", "/m/auto/db", "/m/my share/a", "/m/gluster", "/m/dav/a"] {
            assert_eq!(table.storage(Path::new(path)), Storage::Network, "{path}");
        }
        for path in ["/m/automatic", "/m/auto/disk/db", "/m/pool/a", "/m/x/../other"] {
            assert_eq!(table.storage(Path::new(path)), Storage::Local, "{path}");
        }
    }

    #[test]
    fn links_are_followed_up_to_a_network_file_system() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        let table = MountTable::parse(&format!("nas:/x {}/share nfs rw 0 0", root.display()));
        std::fs::create_dir(root.join("share")).unwrap();
        for (target, link) in [("share", "link"), ("/dev/null", "share/out"), ("loop", "loop")] {
            std::os::unix::fs::symlink(target, root.join(link)).unwrap();
        }
        let _socket = std::os::unix::net::UnixListener::bind(root.join("socket")).unwrap();
        let storages = ["link/db", "link/out", "loop", "socket"].map(|path| table.storage(&root.join(path)));
        let expected = [
            Storage::Network,
            Storage::Network,
            Storage::Local,
            Storage::Special,
        ];
        assert_eq!(storages, expected);
    }

    #[test]
    fn a_mount_point_without_its_disk_is_empty() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        let (disk, link) = (root.join("disk"), root.join("link"));
        std::fs::create_dir_all(disk.join("other/mount")).unwrap();
        std::os::unix::fs::symlink("disk", &link).unwrap();
        let unmounted = MountTable::parse("/dev/sda1 / ext4 rw 0 0");
        let mounted = MountTable::parse(&format!("/dev/sdb {} xfs rw 0 0", disk.display()));
        assert_eq!(mounted.describe(&link), HostPath::Found(Storage::MountPoint));
        assert_eq!(unmounted.describe(&link), HostPath::Empty);
        std::fs::write(disk.join("other/rows"), "").unwrap();
        assert_eq!(unmounted.describe(&link), HostPath::Found(Storage::Local));
    }

    #[tokio::test]
    async fn files_and_directories_are_found() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_str().unwrap();
        assert_eq!(find(path).await, HostPath::Found(Storage::Local));
        assert_eq!(find("/dev/null").await, HostPath::Found(Storage::Special));
        assert_eq!(find(&format!("{path}-absent/db")).await, HostPath::Missing);
    }
}
