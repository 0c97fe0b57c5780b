//! The SELinux label of secret and config files. Without SELinux, only root may set that attribute.

use shoal_agent::secrets::{FileKind, NewFile, SecretFiles};
use shoal_proto::id::TaskId;
use shoal_proto::spec::container::FileTarget;
use shoal_proto::time::Timestamp;

#[test]
fn secrets_and_configs_get_the_label_of_containers() {
    let dir = tempfile::tempdir().unwrap();
    let files = SecretFiles::new(dir.path().join("secrets"), dir.path().join("configs")).with_selinux(true);
    let target = FileTarget {
        path: "x".into(),
        uid: "0".into(),
        gid: "0".into(),
        mode: 0o444,
    };
    let both = [FileKind::Secret, FileKind::Config].map(|kind| NewFile {
        kind,
        target: &target,
        bytes: b"text",
    });
    let paths = files.write(TaskId::new(Timestamp::ZERO, 1), &both).unwrap();
    assert_eq!(paths.len(), both.len());
    for path in paths {
        let mut label = [0_u8; 64];
        rustix::fs::getxattr(&path, "security.selinux", &mut label[..]).unwrap();
        assert!(
            label.starts_with(b"system_u:object_r:container_file_t:s0"),
            "{path:?}"
        );
    }
}
