//! Puts Shoal on hosts the way an operator does: builds the package, unpacks it, runs its `install.sh` on the host.
//! Nothing reaches a host but what is in the tarball.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use super::host::Host;
use super::layout::Layout;
use super::run::{BedError, Output, Result, must};

/// Names a tarball that is there already (set by `deploy/test`, so that not every test target packs one).
const TARBALL_VARIABLE: &str = "SHOAL_TARBALL";
/// Up to six hosts copy two hundred megabytes at the same time, on one machine's disk.
const INSTALL_WITHIN: Duration = Duration::from_secs(180);

/// The package that this process installs, once it is packed. Hosts install at the same time: only one of them packs.
static PACKED: Mutex<Option<PathBuf>> = Mutex::new(None);

/// The package of this workspace with debug programs, packed once per process.
pub fn tarball() -> Result<PathBuf> {
    packed("--debug")
}

/// Packs release programs and has [`install`] use them from now on: for benchmarks.
pub fn pack_release() -> Result<()> {
    packed("").map(drop)
}

fn packed(profile: &str) -> Result<PathBuf> {
    let mut packed = PACKED.lock().expect("packing does not panic");
    if let Some(path) = &*packed {
        return Ok(path.clone());
    }
    let path = match std::env::var_os(TARBALL_VARIABLE) {
        Some(path) => PathBuf::from(path),
        None => pack(profile)?,
    };
    if !path.is_file() {
        return Err(BedError::Refused(format!(
            "{TARBALL_VARIABLE}: no file {}",
            path.display()
        )));
    }
    *packed = Some(path.clone());
    Ok(path)
}

fn pack(profile: &str) -> Result<PathBuf> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/package");
    let arguments: Vec<&str> = [profile].into_iter().filter(|word| !word.is_empty()).collect();
    let out = must(&script.to_string_lossy(), &arguments)?;
    let last = out.lines().last().unwrap_or_default();
    Ok(PathBuf::from(last))
}

/// Unpacks the package into `/root/shoal-package` on `host`. Tests may change everything in it but the programs, which all
/// hosts share.
pub fn unpack(host: &Host) -> Result<()> {
    let from = unpacked()?;
    host.sh(&format!(
        "rm -rf shoal-package && mkdir shoal-package && tar -C {from} --exclude ./bin -c . | tar -C shoal-package -x \
         && ln -s {from}/bin shoal-package/bin"
    ))
    .map(drop)
}

/// Unpacks the package on `host` and runs its `install.sh` with `arguments`.
pub fn install(host: &Host, arguments: &str) -> Result<Output> {
    unpack(host)?;
    host.exec_within(INSTALL_WITHIN, &format!("shoal-package/install.sh {arguments}"))
}

/// Like [`install`], but the installed programs are scripts that run one shared copy. Copying the debug programs to every host
/// would be a large part of a test's cost.
pub fn install_shared(host: &Host) -> Result<()> {
    unpack(host)?;
    let install = r#"set -e; cd shoal-package; shared=$(readlink bin); rm bin; mkdir bin
        for program in $(ls "$shared"); do printf '#!/bin/sh\nexec %s "$@"\n' "$shared/$program" >"bin/$program"; done
        ./install.sh"#;
    host.exec_within(INSTALL_WITHIN, install)?.ok().map(drop)
}

/// A folder that all hosts see, with what is in the tarball. Once for each tarball: on every host it was a sixth of all work.
fn unpacked() -> Result<String> {
    const UNPACK: &str = r#"set -e; mkdir -p "$2"; exec 9<"$2"; flock 9
        to="$2/$(stat -c %s-%Y "$1")"
        if ! [ -d "$to" ]; then
          find "$2" -mindepth 1 -maxdepth 1 -mmin +120 -exec rm -rf {} +
          rm -rf "$to.new"; mkdir "$to.new"; tar -C "$to.new" --strip-components=1 -xzf "$1"; touch "$to.new"; mv "$to.new" "$to"
        fi
        printf %s "$to""#;
    let (tarball, folder) = (tarball()?, Layout::root().join("package"));
    must(
        "sh",
        &[
            "-c",
            UNPACK,
            "unpack",
            &tarball.to_string_lossy(),
            &folder.to_string_lossy(),
        ],
    )
}
