//! Makes a tarball of the programs that are installed beside this one, and of the installer's embedded files.
//!
//! It has the layout of the tarball that `deploy/package` builds, without the manual pages and notices.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::path::PathBuf;
use std::time::UNIX_EPOCH;

use anyhow::ensure;
use flate2::Compression;
use flate2::write::GzEncoder;
use regex::bytes::Regex;
use shoal_proto::level;

use super::package::is_older;
use super::programs_dir;

pub(super) const CHECK_HOST: &str = include_str!("../../../../deploy/check-host.sh");
pub const INSTALL_ENGINE: &str = include_str!("../../../../deploy/install-engine.sh");

/// Pairs each name with the content of the file of that name in `deploy`.
macro_rules! from_deploy {
    ($($name:literal),* $(,)?) => { [$(($name, include_str!(concat!("../../../../deploy/", $name)))),*] };
}

const DEPLOY_FILES: [(&str, &str); 18] = from_deploy![
    "check-host.sh",
    "completion/shoal.bash",
    "completion/shoal.fish",
    "completion/shoal.zsh",
    "create-user.sh",
    "install-engine.sh",
    "install.sh",
    "mount-secrets",
    "prepare-host.sh",
    "purge.sh",
    "uninstall.sh",
    "systemd/shoal-agent.service",
    "systemd/shoal-backup.service",
    "systemd/shoal-backup.timer",
    "systemd/shoal-ingress.service",
    "systemd/shoal-ingress.socket",
    "systemd/shoal-manager.service",
    "systemd/shoal-secrets.service",
];
const PROGRAMS: [&str; 4] = ["shoal", "shoal-agent", "shoal-ingress", "shoal-manager"];
/// The names of a program's symbol versions are in one of its first sections.
const HEADER_BYTES: u64 = 1 << 20;

fn programs() -> anyhow::Result<[PathBuf; 4]> {
    let directory = programs_dir()?;
    Ok(PROGRAMS.map(|name| directory.join(name)))
}

/// Returns the tarball's metadata files by name. Fails if a program is missing, or is not for Linux.
pub(super) fn metadata() -> anyhow::Result<BTreeMap<String, String>> {
    ensure!(cfg!(target_os = "linux"), "the programs are not for Linux");
    let symbol_version = Regex::new(r"GLIBC_([0-9.]+)\x00")?;
    let (mut glibc, mut modified) = ("2".to_owned(), UNIX_EPOCH);
    for program in programs()? {
        let (file, mut header) = (File::open(program)?, Vec::new());
        modified = modified.max(file.metadata()?.modified()?);
        file.take(HEADER_BYTES).read_to_end(&mut header)?;
        for found in symbol_version.captures_iter(&header) {
            let version = String::from_utf8_lossy(&found[1]);
            if is_older(&glibc, &version) {
                glibc = version.into_owned();
            }
        }
    }
    // Installed and unpacked programs have the build time of their package nearby.
    let directory = programs_dir()?;
    let recorded = ["../lib/shoal/BUILT", "../BUILT"]
        .iter()
        .find_map(|file| fs::read_to_string(directory.join(file)).ok());
    let built = recorded.unwrap_or(modified.duration_since(UNIX_EPOCH)?.as_secs().to_string());
    let arch = format!("Linux-{}", std::env::consts::ARCH);
    let files = [
        ("ARCH", arch),
        ("BUILT", built),
        ("GLIBC", glibc),
        ("VERSION", level::VERSION.to_owned()),
    ];
    Ok(files.map(|(name, value)| (name.to_owned(), value)).into())
}

/// Returns the compressed tarball.
pub(super) fn pack() -> anyhow::Result<Vec<u8>> {
    // Level 1 is a special mode, whose larger output takes longer to upload and to unpack.
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::new(2)));
    let mut append = |name: &str, content: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o755);
        header.set_mtime(1);
        archive.append_data(&mut header, format!("shoal/{name}"), content)
    };
    for (name, value) in metadata()? {
        append(&name, value.as_bytes())?;
    }
    for (name, text) in DEPLOY_FILES {
        append(name, text.as_bytes())?;
    }
    for (name, path) in PROGRAMS.iter().zip(programs()?) {
        append(&format!("bin/{name}"), &fs::read(path)?)?;
    }
    Ok(archive.into_inner()?.finish()?)
}
