//! Tests of archiving and extracting real directories. The temporary directory must support ACLs and `user.*`
//! attributes.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{CWD, FileType, Mode, XattrFlags, lgetxattr, llistxattr, mknodat, setxattr};
use tar::EntryType;

use super::member::Member;
use super::pack::pack;
use super::unpack::unpack;

const SPARSE_BYTES: u64 = 16 << 20;

/// Returns an ACL that gives user 10 more rights than the file's group. As a byte, 10 is a newline.
fn acl() -> Vec<u8> {
    // The tag, the rights and the id of the owner, a user, the group, the mask and the others.
    let entries: [(u16, u16, u32); 5] = [(1, 7, !0), (2, 7, 10), (4, 0, !0), (16, 7, !0), (32, 0, !0)];
    let mut bytes = 2_u32.to_le_bytes().to_vec();
    for (tag, rights, id) in entries {
        bytes.extend([&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat());
    }
    bytes
}

fn fill(root: &Path) {
    let set = |path: &str, name: &str, value: &[u8]| {
        setxattr(root.join(path), name, value, XattrFlags::empty()).unwrap();
    };
    let long = "n".repeat(200);
    fs::create_dir_all(root.join("shared").join(&long)).unwrap();
    fs::write(
        root.join("shared/plain"),
        "no ACL, despite its directory's default",
    )
    .unwrap();
    fs::write(root.join("shared").join(&long).join("file"), "deep").unwrap();
    fs::write(root.join("acl"), "text").unwrap();
    fs::write(root.join("empty"), "").unwrap();
    fs::set_permissions(root.join("empty"), Permissions::from_mode(0o4711)).unwrap();
    fs::hard_link(root.join("shared/plain"), root.join("twin")).unwrap();
    symlink(format!("/nowhere/{long}"), root.join("link")).unwrap();
    mknodat(CWD, root.join("pipe"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    let sparse = File::create(root.join("sparse")).unwrap();
    sparse.set_len(SPARSE_BYTES).unwrap();
    sparse.write_all_at(b"first", 1 << 20).unwrap();
    sparse.write_all_at(b"second", 9 << 20).unwrap();
    File::create(root.join("hole")).unwrap().set_len(1 << 20).unwrap();
    set("acl", "system.posix_acl_access", &acl());
    set("shared", "system.posix_acl_default", &acl());
    set("acl", "user.a=b%3D", b"line\n\0\xff");
    set("", "user.root", b"1");
}

/// Returns one line for each file in the tree, with all that a copy must keep.
fn describe(root: &Path, relative: &Path) -> Vec<String> {
    let path = root.join(relative);
    let metadata = fs::symlink_metadata(&path).unwrap();
    let mut buffer = [0; 1_024];
    let length = llistxattr(&path, &mut buffer[..]).unwrap();
    let names = String::from_utf8(buffer[..length].to_vec()).unwrap();
    let attributes = names.split_terminator('\0').map(|name| {
        let length = lgetxattr(&path, name, &mut buffer[..]).unwrap();
        format!("{name}={:?}", &buffer[..length])
    });
    let attributes: std::collections::BTreeSet<_> = attributes.collect();
    let content = metadata.is_file().then(|| {
        let digest = shoal_proto::digest::Digest::of(&fs::read(&path).unwrap());
        (digest, metadata.blocks() * 512 < metadata.len() / 2)
    });
    let mut lines = vec![format!(
        "{relative:?} {:o} {} {:?} {attributes:?} {content:?} {:?}",
        metadata.mode(),
        metadata.nlink(),
        metadata.modified().unwrap(),
        fs::read_link(&path).ok(),
    )];
    if metadata.is_dir() {
        for entry in fs::read_dir(&path).unwrap() {
            lines.extend(describe(root, &relative.join(entry.unwrap().file_name())));
        }
    }
    lines.sort();
    lines
}

/// Returns a filled directory and its archive.
fn sample() -> (tempfile::TempDir, Vec<u8>) {
    let source = tempfile::tempdir().unwrap();
    fill(source.path());
    let mut archive = Vec::new();
    pack(source.path(), &mut archive).unwrap();
    (source, archive)
}

#[test]
fn copy_keeps_acls_attributes_holes_and_links() {
    let (source, archive) = sample();
    assert!(archive.len() < 1 << 20, "holes are not stored");
    let copy = tempfile::tempdir().unwrap();
    assert_eq!(unpack(copy.path(), archive.as_slice()).unwrap(), None);
    assert_eq!(
        describe(copy.path(), Path::new("")),
        describe(source.path(), Path::new(""))
    );
}

#[test]
fn gnu_tar_extracts_the_same_files() {
    let (source, archive) = sample();
    let copy = tempfile::tempdir().unwrap();
    fs::write(copy.path().join("archive.tar"), archive).unwrap();
    let mut tar = Command::new("tar");
    tar.args(["--xattrs", "--xattrs-include=*", "-xpf", "archive.tar"]);
    assert!(tar.current_dir(copy.path()).status().unwrap().success());
    for name in ["acl", "sparse", "hole", "link", "empty"].map(Path::new) {
        assert_eq!(
            describe(&copy.path().join("data"), name),
            describe(source.path(), name)
        );
    }
}

/// Returns an archive of the root directory and these members, each given by its path, kind and link target.
fn archive_of(members: &[(&str, EntryType, &str)]) -> Vec<u8> {
    let mut archive = Vec::new();
    for (path, kind, link) in [("data/", EntryType::Directory, "")].iter().chain(members) {
        let member = Member {
            link: PathBuf::from(link),
            mode: 0o700,
            uid: rustix::process::getuid().as_raw(),
            gid: rustix::process::getgid().as_raw(),
            ..Member::new(PathBuf::from(path), *kind)
        };
        member.write(&mut archive).unwrap();
    }
    archive.extend([0; 1_024]);
    archive
}

#[test]
fn unpacking_never_leaves_the_volume() {
    use EntryType::{Directory, Link, Regular, Symlink};
    let parent = tempfile::tempdir().unwrap();
    let outside = parent.path().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("file"), "kept").unwrap();
    let before = describe(&outside, Path::new(""));
    let absolute = outside.join("new").display().to_string();
    let links = [
        ("data/dir", Symlink, "../outside"),
        ("data/file", Symlink, "../outside/file"),
    ];
    let extract = |members: &[(&str, EntryType, &str)]| {
        let volume = tempfile::tempdir_in(parent.path()).unwrap();
        let result = unpack(
            volume.path(),
            archive_of(&[&links[..], members].concat()).as_slice(),
        );
        assert_eq!(describe(&outside, Path::new("")), before, "{members:?}");
        result
    };
    extract(&[("data/twin", Link, "data/file")]).unwrap();
    for member in [
        ("data/dir/new", Regular, ""),
        ("data/dir/", Directory, ""),
        ("data/file", Regular, ""),
        ("data/../outside/new", Regular, ""),
        ("data/..", Directory, ""),
        (absolute.as_str(), Regular, ""),
        ("data/twin", Link, "data/dir/file"),
        ("data/twin", Link, "data/../outside/file"),
    ] {
        assert!(extract(&[member]).is_err(), "{member:?}");
    }
}

#[test]
fn truncated_archive_is_an_error() {
    let (_source, archive) = sample();
    for length in (0..archive.len() - 512).step_by(1_500) {
        let copy = tempfile::tempdir().unwrap();
        assert!(unpack(copy.path(), &archive[..length]).is_err(), "{length}");
    }
}

#[test]
fn reports_an_attribute_that_the_file_system_rejects() {
    let mut root = Member::read(&mut archive_of(&[]).as_slice()).unwrap().unwrap();
    root.attributes.push((b"unknown.name".to_vec(), b"1".to_vec()));
    let mut archive = Vec::new();
    root.write(&mut archive).unwrap();
    archive.extend([0; 1_024]);
    let copy = tempfile::tempdir().unwrap();
    let lost = unpack(copy.path(), archive.as_slice()).unwrap().unwrap();
    assert!(lost.contains("unknown.name of data/"), "{lost}");
}
