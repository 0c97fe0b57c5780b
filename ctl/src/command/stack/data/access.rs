//! Notices a `chown` or `chmod` of local files after they have filled a volume, and writes the command for the volume.
//!
//! Another checkout has the owners of whoever cloned it, which must not reach the volume. So there, only a root that
//! a clone would not have counts as a change.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use shoal_compose::model::local::DataVolume;
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::spec::container::MountKind;

use super::mounts_of;
use super::tree::{self, Member, hash};

const WORLD_WRITABLE: u64 = 0o002;

/// The owner and the mode of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Rights {
    owner: (u64, u64),
    mode: u64,
}

impl Rights {
    fn of(metadata: &Metadata) -> Self {
        Self {
            owner: (metadata.uid().into(), metadata.gid().into()),
            mode: u64::from(metadata.mode() & 0o7777),
        }
    }
}

/// A summary of the owners and modes of a volume's local files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Access {
    /// Tells the local path from the same one in another checkout. Zero if it does not exist.
    identity: u64,
    root: Rights,
    /// The latest change of an inode, in nanoseconds.
    changed_at: u64,
    /// The sums over the names with their owners, and with their modes.
    owners: u64,
    modes: u64,
}

impl Default for Access {
    /// Returns the summary of a missing path, which Docker creates for root.
    fn default() -> Self {
        Self {
            identity: 0,
            root: Rights {
                owner: (0, 0),
                mode: 0o755,
            },
            changed_at: 0,
            owners: 0,
            modes: 0,
        }
    }
}

impl Access {
    /// The first member is the local path itself.
    pub(super) fn count(&mut self, name: &Path, metadata: &Metadata) {
        let rights = Rights::of(metadata);
        if self.identity == 0 {
            let born = metadata
                .created()
                .ok()
                .and_then(|at| at.duration_since(UNIX_EPOCH).ok());
            let inode = format!("{} {}", metadata.ino(), born.unwrap_or_default().as_nanos());
            (self.identity, self.root) = (hash(name, inode.as_bytes()) | 1, rights);
        }
        self.changed_at = self.changed_at.max(changed_at(metadata));
        self.owners ^= hash(name, format!("{}:{}", rights.owner.0, rights.owner.1).as_bytes());
        self.modes ^= hash(name, &rights.mode.to_be_bytes());
    }

    pub(super) fn to_label(self) -> String {
        let Rights {
            owner: (user, group),
            mode,
        } = self.root;
        let numbers = [
            self.identity,
            user,
            group,
            mode,
            self.changed_at,
            self.owners,
            self.modes,
        ];
        numbers.map(|number| format!("{number:x}")).join(".")
    }

    pub(super) fn from_label(text: &str) -> Option<Self> {
        let numbers: Option<Vec<u64>> = text
            .split('.')
            .map(|part| u64::from_str_radix(part, 16).ok())
            .collect();
        let [identity, user, group, mode, changed_at, owners, modes] = numbers?[..] else {
            return None;
        };
        let root = Rights {
            owner: (user, group),
            mode,
        };
        Some(Self {
            identity,
            root,
            changed_at,
            owners,
            modes,
        })
    }
}

fn changed_at(metadata: &Metadata) -> u64 {
    let nanos = i128::from(metadata.ctime()) * 1_000_000_000 + i128::from(metadata.ctime_nsec());
    u64::try_from(nanos).unwrap_or_default()
}

/// The first local file or directory with another owner or mode than its copy got.
#[derive(Debug)]
pub(super) struct AccessChange {
    /// The path in the volume.
    name: PathBuf,
    rights: Rights,
    has_new_owner: bool,
    has_new_mode: bool,
    /// Whether all that lies below it has the same owner.
    is_owner_uniform: bool,
    /// The same for the mode, or `None` if nothing lies below it.
    is_mode_uniform: Option<bool>,
}

/// Compares the local files with the summary from the time of the fill.
pub(super) fn find_change(volume: &DataVolume, filled: Access) -> Option<AccessChange> {
    let (mut now, mut first) = (Access::default(), None::<AccessChange>);
    // A directory that has become unreadable ends the walk, and so changes the sums.
    let walked = tree::walk(volume, &mut |name, member| {
        let Member::Local(_, metadata) = member else {
            return Ok(());
        };
        now.count(name, metadata);
        let rights = Rights::of(metadata);
        // A write sets both times, and `chown` and `chmod` set only one.
        let is_touched = changed_at(metadata) > filled.changed_at
            && (metadata.ctime(), metadata.ctime_nsec()) != (metadata.mtime(), metadata.mtime_nsec());
        match &mut first {
            _ if metadata.is_symlink() => {}
            Some(change) if name.starts_with(&change.name) => {
                change.is_owner_uniform &= rights.owner == change.rights.owner;
                *change.is_mode_uniform.get_or_insert(true) &= rights.mode == change.rights.mode;
            }
            None if is_touched || now.root != filled.root => {
                first = Some(AccessChange {
                    name: name.to_owned(),
                    rights,
                    has_new_owner: now.root.owner != filled.root.owner,
                    has_new_mode: now.root.mode != filled.root.mode,
                    is_owner_uniform: true,
                    is_mode_uniform: None,
                });
            }
            _ => {}
        }
        Ok(())
    });
    let mut change = first?;
    change.is_mode_uniform = change.is_mode_uniform.filter(|_| walked.is_ok());
    if filled.identity != 0 && now.identity != filled.identity {
        let parent = volume.location.parent()?.metadata().ok()?;
        change.has_new_owner &= now.root.owner.0 != u64::from(parent.uid());
        change.has_new_mode &= now.root.mode & WORLD_WRITABLE != 0;
    } else if now.root == filled.root && filled.identity != 0 {
        change.has_new_owner = now.owners != filled.owners;
        change.has_new_mode = now.modes != filled.modes;
    }
    (change.has_new_owner || change.has_new_mode).then_some(change)
}

impl AccessChange {
    /// Returns the warning, if a service can write to the path. Its command needs no running task.
    pub(super) fn warning(
        &self,
        DataVolume { name, path, .. }: &DataVolume,
        services: &[ServiceSpec],
    ) -> Option<String> {
        let (service, target) = mounts_of(services, name).find_map(|(service, mount)| {
            let MountKind::Volume { subpath, .. } = &mount.kind else {
                return None;
            };
            let target = Path::new(&mount.destination).join(self.name.strip_prefix(subpath).ok()?);
            (!mount.read_only && service.settings.mode.scale().is_some()).then_some((&service.name, target))
        })?;
        let target = target.components().as_path().to_string_lossy();
        let command = |program: &str, is_recursive: bool, value: String| {
            let flag = if is_recursive { "-R " } else { "" };
            format!(
                "`shoal run --service {service} --user 0 --entrypoint {program} -- {flag}{value} {}`",
                shell_words::quote(&target)
            )
        };
        let Rights {
            owner: (user, group),
            mode,
        } = self.rights;
        let commands = [
            self.has_new_owner
                .then(|| command("chown", self.is_owner_uniform, format!("{user}:{group}"))),
            self.has_new_mode
                .then(|| command("chmod", self.is_mode_uniform == Some(true), format!("{mode:o}"))),
        ];
        Some(format!(
            "{path} has local changes of owners or modes that the services do not see, because they use volume {name}: \
             unless you have done so, run {}",
            Vec::from_iter(commands.into_iter().flatten()).join(" and ")
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use shoal_compose::model::local::PathKind;
    use shoal_compose::{ComposeInput, LoadOptions, convert, load};

    use super::tree::{Reading, survey};
    use super::*;

    /// Creates `d/sub/file` in a new directory.
    fn checkout() -> (tempfile::TempDir, DataVolume) {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("d/sub")).unwrap();
        fs::write(dir.path().join("d/sub/file"), "rows").unwrap();
        let volume = DataVolume {
            name: "shop_d".to_owned(),
            path: "./d".to_owned(),
            location: dir.path().join("d"),
            kind: PathKind::Directory,
            reason: String::new(),
            nested: Default::default(),
            files: Default::default(),
        };
        (dir, volume)
    }

    fn chmod(volume: &DataVolume, mode: u32, names: &[&str]) {
        // The kernel's clock for files is coarse.
        std::thread::sleep(std::time::Duration::from_millis(20));
        for name in names {
            fs::set_permissions(volume.location.join(name), fs::Permissions::from_mode(mode)).unwrap();
        }
    }

    async fn summary(volume: &DataVolume) -> Access {
        Access::from_label(&survey(volume, Reading::Every).await.unwrap().access.to_label()).unwrap()
    }

    /// Returns the warning from its first program on, or nothing.
    fn advice(volume: &DataVolume, filled: Access) -> String {
        let file = "{services: {db: {image: x, volumes: ['d:/data']}}, volumes: {d: {}}}";
        let options = LoadOptions {
            files: vec![ComposeInput::Text("compose.yaml".to_owned(), file.to_owned())],
            stack_name: Some("shop".to_owned()),
            ..LoadOptions::default()
        };
        let services = convert(&load(&options).unwrap().model, "shop").spec.services;
        let warning = find_change(volume, filled).map(|change| change.warning(volume, &services).unwrap());
        let start = "`shoal run --service shop_db --user 0 --entrypoint ";
        warning
            .map(|text| text.split_once(start).unwrap().1.to_owned())
            .unwrap_or_default()
    }

    #[tokio::test]
    async fn a_chmod_gets_the_same_command_for_the_volume() {
        for (names, expected) in [
            (&[][..], ""),
            (&[""], "chmod -- 777 /data`"),
            (&["", "sub", "sub/file"], "chmod -- -R 777 /data`"),
            (&["sub/file"], "chmod -- 777 /data/sub/file`"),
        ] {
            let (_dir, volume) = checkout();
            let filled = summary(&volume).await;
            chmod(&volume, 0o777, names);
            assert_eq!(advice(&volume, filled), expected);
        }
    }

    #[tokio::test]
    async fn another_owner_counts_only_in_the_directory_that_filled_the_volume() {
        let ((_dir, volume), (_clone_dir, clone)) = (checkout(), checkout());
        let mut filled = summary(&volume).await;
        let (user, group) = filled.root.owner;
        filled.root.owner.0 += 1;
        assert_eq!(
            advice(&volume, filled),
            format!("chown -- -R {user}:{group} /data`")
        );
        assert_eq!(advice(&clone, filled), "");
        chmod(&clone, 0o777, &[""]);
        assert_eq!(advice(&clone, filled), "chmod -- 777 /data`");
    }

    #[tokio::test]
    async fn a_new_file_is_no_change_of_access_but_a_new_directory_is() {
        let (_dir, volume) = checkout();
        chmod(&volume, 0o700, &[""]);
        let filled = summary(&volume).await;
        fs::write(volume.location.join("new"), "1").unwrap();
        assert_eq!(advice(&volume, filled), "");
        assert!(advice(&volume, Access::default()).ends_with("chmod -- 700 /data`"));
    }
}
