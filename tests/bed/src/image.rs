//! The test images. They share one layer with the machine's static busybox, and all hosts of a bed load the
//! same archive, so image ids match without a registry. All of them exit immediately on SIGTERM.
//!
//! | image | behaviour |
//! | --- | --- |
//! | `shoal/web:1`, `:2` | serves its hostname and version over HTTP on port 8000, and has a health check |
//! | `shoal/web:3` | the same, but its health check fails |
//! | `shoal/traffic:1`, `:2` | responds to UDP datagrams and TCP lines on port 9000 |
//! | `shoal/idle:1` | sleeps |

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use serde_json::{Value, json};

use super::host::{Host, IMPORT_TIMEOUT};
use super::layout::Layout;
use super::run::{BedError, Result, make_dir, run_checked, write};

const BUSYBOX: &str = "/bin/busybox";
const SECOND_NS: u64 = 1_000_000_000;
/// Source of this package's `traffic` binary, which is compiled again as a static executable.
const TRAFFIC_SOURCE: &str = include_str!("bin/traffic.rs");

/// Serves HTTP on `$PORT`. With no index page, httpd falls back to `/cgi-bin/index.cgi`.
const WEB_SCRIPT: &str = "#!/bin/sh\ntrap 'kill $!; exit 0' TERM INT\n\
    httpd -f -h /www -p ${PORT:-8000} & wait\n";
const WEB_PAGE_SCRIPT: &str =
    "#!/bin/sh\nprintf 'Content-Type: text/plain\\r\\n\\r\\n%s version %s\\n' \"$(hostname)\" \"$VERSION\"\n";
const HEALTH_CHECK_SCRIPT: &str =
    "#!/bin/sh\n[ \"$VERSION\" != 3 ] && wget -q -O /dev/null http://127.0.0.1:${PORT:-8000}/\n";
const IDLE_SCRIPT: &str = "#!/bin/sh\ntrap 'exit 0' TERM INT\nsleep 2147483647 & wait\n";

const TRAFFIC_SCRIPT: &str = "#!/bin/sh\ntrap 'kill $!; exit 0' TERM INT\n\
    traffic serve --udp ${PORT:-9000} --tcp ${PORT:-9000} & wait\n";

/// Locks for building the archive and the static executable. All tests of a process share the same scratch
/// directories.
static ARCHIVE_LOCK: Mutex<()> = Mutex::new(());
static PROGRAM_LOCK: Mutex<()> = Mutex::new(());

/// Loads all test images on each of `hosts`.
pub fn load(hosts: &[Host]) -> Result<()> {
    // A health check costs 0.2 s of CPU, so the healthy images are checked rarely once they are up. Engine 20.10 has no
    // start interval, and waits a whole interval for the first check.
    let interval_s = if hosts.iter().any(Host::shares_bed_with_engine_20) {
        7
    } else {
        30
    };
    let archive = archive_path(interval_s)?;
    {
        let _only_one_builds = ARCHIVE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        if !archive.exists() {
            make_archive(&archive, interval_s)?;
        }
    }
    let load = format!("docker load --quiet --input {}", archive.display());
    super::in_parallel(hosts, |host| host.sh(&load).map(drop))
}

fn archive_path(interval_s: u64) -> Result<PathBuf> {
    let size = std::fs::metadata(BUSYBOX)
        .map(|meta| meta.len())
        .map_err(|_| BedError::Other(format!("{BUSYBOX} is missing: apt-get install busybox-static")))?;
    let inputs = (size, interval_s, include_str!("image.rs"), TRAFFIC_SOURCE);
    Ok(cache_dir()?.join(format!("images-{:x}.tar", cache_key(inputs))))
}

fn cache_dir() -> Result<PathBuf> {
    let cache_dir = Layout::root().join("images");
    make_dir(&cache_dir)?;
    Ok(cache_dir)
}

fn cache_key(inputs: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    inputs.hash(&mut hasher);
    hasher.finish()
}

/// Returns the path of the static `traffic` executable, which hosts can run directly. Builds it on first use.
pub fn traffic() -> Result<PathBuf> {
    let program = cache_dir()?.join(format!("traffic-{:x}", cache_key(TRAFFIC_SOURCE)));
    let _only_one_builds = PROGRAM_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    if program.exists() {
        return Ok(program);
    }
    let work = program.with_extension(format!("work-{}", std::process::id()));
    make_dir(&work)?;
    let (source, built) = (work.join("traffic.rs"), work.join("traffic"));
    write(&source, TRAFFIC_SOURCE)?;
    // `$CARGO` is cargo's path, and the same toolchain's rustc is in the same directory.
    let sibling = std::env::var_os("CARGO").map(|cargo| Path::new(&cargo).with_file_name("rustc"));
    let rustc = sibling
        .filter(|path| path.exists())
        .unwrap_or_else(|| "rustc".into());
    let path = |file: &Path| file.to_string_lossy().into_owned();
    let options = "--edition 2024 -O -C target-feature=+crt-static -C strip=symbols -o";
    let (built_text, source_text) = (path(&built), path(&source));
    let arguments: Vec<&str> = options
        .split(' ')
        .chain([built_text.as_str(), source_text.as_str()])
        .collect();
    run_checked(&path(&rustc), &arguments)?;
    std::fs::rename(&built, &program).map_err(|source| BedError::File {
        path: program.clone(),
        source,
    })?;
    std::fs::remove_dir_all(&work).map_err(|source| BedError::File { path: work, source })?;
    Ok(program)
}

/// Returns the name and container configuration of each image. `interval_s` is that of the passing health checks.
fn images(interval_s: u64) -> Vec<(String, Value)> {
    // The timeout allows for a busy machine.
    let passing = json!({
        "Test": ["CMD", "/bin/healthy"], "Timeout": 20 * SECOND_NS, "Retries": 3,
        "Interval": interval_s * SECOND_NS, "StartPeriod": 10 * SECOND_NS, "StartInterval": SECOND_NS,
    });
    let failing = json!({"Test": ["CMD", "/bin/healthy"], "Timeout": 20 * SECOND_NS, "Retries": 3, "Interval": SECOND_NS});
    let web = [(1, &passing), (2, &passing), (3, &failing)].map(|(version, check)| {
        let config = json!({
            "Cmd": ["/bin/web"], "Env": [format!("VERSION={version}")], "ExposedPorts": {"8000/tcp": {}}, "Healthcheck": check,
        });
        (format!("shoal/web:{version}"), config)
    });
    let traffic = [1, 2].map(|version| {
        let config = json!({"Cmd": ["/bin/serve"], "Env": [format!("VERSION={version}")]});
        (format!("shoal/traffic:{version}"), config)
    });
    let idle = ("shoal/idle:1".to_owned(), json!({"Cmd": ["/bin/idle"]}));
    web.into_iter().chain(traffic).chain([idle]).collect()
}

/// Writes an archive in the format of `docker save`.
fn make_archive(archive: &Path, interval_s: u64) -> Result<()> {
    let work = archive.with_extension(format!("work-{}", std::process::id()));
    let (content, new_archive) = (work.join("content"), work.join("images.tar"));
    let layer = content.join("layer.tar");
    make_dir(&content)?;
    make_layer(&work.join("root"), &layer)?;
    let digest = format!(
        "sha256:{}",
        &run_checked("sha256sum", &[&layer.to_string_lossy()])?[..64]
    );
    let architecture = run_checked("dpkg", &["--print-architecture"])?;
    let mut manifest = Vec::new();
    for (number, (name, config)) in images(interval_s).into_iter().enumerate() {
        let created = "2025-01-01T00:00:00Z";
        let image = json!({
            "architecture": architecture, "os": "linux", "created": created, "history": [{"created": created}],
            "config": config, "rootfs": {"type": "layers", "diff_ids": [digest]},
        });
        let file = format!("{number}.json");
        write(&content.join(&file), image.to_string())?;
        manifest.push(json!({"Config": file, "RepoTags": [name], "Layers": ["layer.tar"]}));
    }
    write(&content.join("manifest.json"), json!(manifest).to_string())?;
    run_checked(
        "tar",
        &[
            "-C",
            &content.to_string_lossy(),
            "-cf",
            &new_archive.to_string_lossy(),
            ".",
        ],
    )?;
    // Two beds may build the archive concurrently, so publish it with an atomic rename.
    std::fs::rename(&new_archive, archive).map_err(|source| BedError::File {
        path: archive.to_owned(),
        source,
    })?;
    std::fs::remove_dir_all(&work).map_err(|source| BedError::File { path: work, source })
}

/// Builds the images' root file system in `root`, and packs it into `tar`.
fn make_layer(root: &Path, tar: &Path) -> Result<()> {
    let path = |file: &Path| file.to_string_lossy().into_owned();
    for dir in [
        "bin",
        "etc",
        "tmp",
        "proc",
        "sys",
        "dev",
        "root",
        "run",
        "data",
        "www/cgi-bin",
    ] {
        make_dir(&root.join(dir))?;
    }
    run_checked("cp", &[BUSYBOX, &path(&root.join("bin/busybox"))])?;
    run_checked(
        "chroot",
        &[&path(root), "/bin/busybox", "--install", "-s", "/bin"],
    )?;
    // World-writable, as in other images. A mount on `/tmp` inherits this mode.
    run_checked("chmod", &["1777", &path(&root.join("tmp"))])?;
    write(
        &root.join("etc/passwd"),
        "root:x:0:0:root:/root:/bin/sh\nweb:x:1000:1000:web:/:/bin/sh\n",
    )?;
    write(&root.join("etc/group"), "root:x:0:\nweb:x:1000:\nstaff:x:50:\n")?;
    run_checked("cp", &[&path(&traffic()?), &path(&root.join("bin/traffic"))])?;
    for (name, script) in [
        ("bin/web", WEB_SCRIPT),
        ("bin/healthy", HEALTH_CHECK_SCRIPT),
        ("www/cgi-bin/index.cgi", WEB_PAGE_SCRIPT),
        ("bin/serve", TRAFFIC_SCRIPT),
        ("bin/idle", IDLE_SCRIPT),
    ] {
        let file = root.join(name);
        write(&file, script)?;
        run_checked("chmod", &["755", &path(&file)])?;
    }
    run_checked("tar", &["-C", &path(root), "-cf", &path(tar), "."]).map(drop)
}

/// Creates an image on a host from `program`, busybox and the host's C library, unless the image exists.
pub fn import_program(host: &Host, name: &str, program: &Path) -> Result<()> {
    let (directory, file) = (
        program.parent().unwrap_or(program),
        program.file_name().unwrap_or_default(),
    );
    let import = format!(
        "docker inspect {name} >/dev/null 2>&1 || tar -ch /usr/bin/busybox $(ldd /usr/bin/docker | grep -o '/[^ ]*') \
         --no-recursion /tmp -C {} {file} | docker import -c 'ENTRYPOINT [\"/{file}\"]' - {name}",
        directory.display(),
        file = file.display()
    );
    host.exec_with_timeout(IMPORT_TIMEOUT, &import)?.ok().map(drop)
}
