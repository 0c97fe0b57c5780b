//! The packages that can be uploaded, and the choice of one for a host.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, anyhow, bail, ensure};
use flate2::read::GzDecoder;
use shoal_client::exit::usage_error;
use shoal_proto::level::VERSION;

use super::facts::{HostFacts, Installation};
use super::{bundle, package_header};

/// The oldest release that works together with this CLI.
const VERSION_MIN: &str = shoal_proto::level::PREVIOUS_VERSION;
/// A tarball's metadata precedes its programs. This much of it is searched.
const METADATA_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PackageFormat {
    Tarball,
    Deb,
    Rpm,
}

impl PackageFormat {
    pub(super) fn named(name: &str) -> Option<Self> {
        [Self::Tarball, Self::Deb, Self::Rpm]
            .into_iter()
            .find(|format| format.name() == name)
    }

    /// Returns the version to show, which for a package manager includes the package's revision.
    pub(super) const fn release<'a>(self, version: &'a str, build: &'a str) -> &'a str {
        match self {
            Self::Tarball => version,
            Self::Deb | Self::Rpm => build,
        }
    }

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Tarball => "tarball",
            Self::Deb => "deb",
            Self::Rpm => "rpm",
        }
    }
}

/// A build of Shoal for one architecture.
#[derive(Debug)]
pub struct Package {
    pub(super) format: PackageFormat,
    /// The architecture, as `uname -m` prints it.
    pub(super) arch: String,
    pub version: String,
    /// A tarball's build time in Unix seconds, or the `VERSION-REVISION` of another package.
    pub(super) build: String,
    /// The glibc version that a tarball needs. Package managers check their own dependencies.
    pub(super) glibc: String,
    /// The file, or `None` for the programs beside this one.
    file: Option<PathBuf>,
    content: Arc<OnceLock<anyhow::Result<Vec<u8>>>>,
}

impl Package {
    /// Describes a tarball by its metadata files.
    fn tarball(metadata: &BTreeMap<String, String>, file: Option<PathBuf>) -> Option<Self> {
        let value = |name: &str| Some(metadata.get(name)?.trim().to_owned());
        Some(Self {
            format: PackageFormat::Tarball,
            arch: value("ARCH")?.strip_prefix("Linux-")?.to_owned(),
            version: value("VERSION")?,
            build: value("BUILT")?,
            glibc: value("GLIBC")?,
            file,
            content: Arc::default(),
        })
    }

    /// Describes a `.deb` or an `.rpm` by its header.
    fn native(file: &Path) -> Option<Self> {
        let (format, [name, build, arch]) = package_header::read(File::open(file).ok()?)?;
        if name != "shoal" {
            return None;
        }
        let arch = match arch.as_str() {
            "amd64" => "x86_64",
            "arm64" => "aarch64",
            other => other,
        };
        Some(Self {
            format,
            arch: arch.to_owned(),
            version: build.split_once('-')?.0.to_owned(),
            build,
            glibc: String::new(),
            file: Some(file.to_owned()),
            content: Arc::default(),
        })
    }

    fn open(file: &Path) -> anyhow::Result<Self> {
        let content = File::open(file).with_context(|| format!("cannot read {}", file.display()))?;
        let package = Self::native(file)
            .or_else(|| Self::tarball(&read_metadata(content).ok()?, Some(file.to_owned())));
        let package = package.with_context(|| {
            format!(
                "{} is not a Shoal package for Linux: pass its .tar.gz, .deb or .rpm from a release or from deploy/package",
                file.display()
            )
        })?;
        ensure!(
            !is_older(&package.version, VERSION_MIN),
            "{} is Shoal {}, and this command needs {VERSION_MIN} or newer: run its install.sh on each host instead",
            file.display(),
            package.version
        );
        Ok(package)
    }

    pub fn release(&self) -> &str {
        self.format.release(&self.version, &self.build)
    }

    /// Returns the bytes to upload. The first call reads or packs them.
    pub(super) fn content(&self) -> anyhow::Result<&[u8]> {
        let content = self.content.get_or_init(|| read_content(self.file.as_deref()));
        content.as_deref().map_err(|error| anyhow!("{error:#}"))
    }

    /// Returns whether this package is installed on a host, and its daemons run it.
    pub fn is_running_on(&self, facts: &HostFacts) -> bool {
        facts.installation.as_ref().is_some_and(|installed| {
            let is_same = (installed.format, &installed.version, &installed.build)
                == (self.format, &self.version, &self.build);
            is_same && installed.is_running && !installed.is_restart_due
        })
    }

    pub fn is_older_than(&self, installed: &Installation) -> bool {
        is_older(&self.version, &installed.version)
    }
}

fn read_content(file: Option<&Path>) -> anyhow::Result<Vec<u8>> {
    match file {
        Some(file) => fs::read(file).with_context(|| format!("cannot read {}", file.display())),
        None => bundle::pack().context("cannot pack the programs beside shoal"),
    }
}

/// The packages of one command.
#[derive(Debug)]
pub struct Packages(Vec<Package>);

impl Packages {
    /// Opens `files`. Without any, uses the programs beside this one, if the daemons are among them.
    pub fn open(files: &[PathBuf]) -> anyhow::Result<Self> {
        if files.is_empty() {
            let bundled = bundle::metadata()
                .ok()
                .and_then(|metadata| Package::tarball(&metadata, None));
            return Ok(Self(bundled.into_iter().collect()));
        }
        let packages = files
            .iter()
            .map(|file| Package::open(file))
            .collect::<anyhow::Result<Vec<_>>>();
        let packages = packages.map_err(usage_error)?;
        if let Some(other) = packages
            .iter()
            .find(|package| package.version != packages[0].version)
        {
            let (first, other) = (&packages[0].version, &other.version);
            return Err(usage_error(format!(
                "the packages have the versions {first} and {other}: pass only one version"
            )));
        }
        Ok(Self(packages))
    }

    /// Starts to pack the programs in the background, which takes as long as the checks of the hosts.
    pub fn start_packing(&self) {
        for package in self.0.iter().filter(|package| package.file.is_none()) {
            let content = Arc::clone(&package.content);
            std::thread::spawn(move || {
                content.get_or_init(|| read_content(None));
            });
        }
    }

    /// Returns the package for a host, in the format that is installed there if possible. A tarball cannot replace
    /// what a package manager has installed.
    pub fn select(&self, facts: &HostFacts) -> anyhow::Result<&Package> {
        let installed = facts
            .installation
            .as_ref()
            .map(|installation| installation.format);
        let managed = installed.filter(|format| *format != PackageFormat::Tarball);
        let fits = |package: &&Package| match package.format {
            _ if package.arch != facts.arch => false,
            PackageFormat::Tarball => managed.is_none(),
            native => managed.or(facts.native_format) == Some(native),
        };
        let best = self
            .0
            .iter()
            .filter(fits)
            .min_by_key(|package| Some(package.format) != installed);
        match (best, managed) {
            (Some(package), _) => Ok(package),
            (None, Some(format)) => bail!(
                "its Shoal is from a .{0}: pass the .{0} for {1} with --package",
                format.name(),
                facts.arch
            ),
            (None, None) if self.0.is_empty() => bail!(
                "Shoal's daemons for Linux are not installed beside this shoal: pass a package for the host, as in \
                 --package shoal-{VERSION}-linux-{}.tar.gz",
                facts.arch
            ),
            (None, None) => bail!(
                "there is no package for it: pass one for {} with --package",
                facts.arch
            ),
        }
    }
}

/// Reads the small files at the top of a tarball, by name.
fn read_metadata(file: File) -> io::Result<BTreeMap<String, String>> {
    let mut metadata = BTreeMap::new();
    for entry in tar::Archive::new(GzDecoder::new(file).take(METADATA_BYTES_MAX)).entries()? {
        let entry = entry?;
        let name = entry
            .path()?
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        match name.as_str() {
            "ARCH" | "BUILT" | "GLIBC" | "VERSION" => {
                metadata.insert(name, io::read_to_string(entry.take(100))?)
            }
            "bin" => break,
            _ => None,
        };
    }
    Ok(metadata)
}

/// Compares dotted versions by their numbers.
pub(super) fn is_older(version: &str, than: &str) -> bool {
    let numbers = |text: &str| {
        text.split(['.', '-'])
            .map_while(|part| part.parse().ok())
            .collect::<Vec<u64>>()
    };
    numbers(version) < numbers(than)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use flate2::write::GzEncoder;

    use super::{Packages, VERSION, is_older};
    use crate::setup::facts::HostFacts;

    /// Returns the start of the package that `name` describes as `FORMAT PACKAGE VERSION REVISION ARCH`.
    fn content(name: &str) -> Vec<u8> {
        match name.split(' ').collect::<Vec<_>>()[..] {
            ["deb", package, version, revision, arch] => {
                let control =
                    format!("Package: {package}\nVersion: {version}-{revision}\nArchitecture: {arch}\n");
                let start = format!("!<arch>\n{:124}", "").into_bytes();
                let mut archive = tar::Builder::new(GzEncoder::new(start, Default::default()));
                let mut header = tar::Header::new_gnu();
                header.set_size(control.len() as u64);
                archive
                    .append_data(&mut header, "./control", control.as_bytes())
                    .unwrap();
                archive.into_inner().unwrap().finish().unwrap()
            }
            ["rpm", ref values @ ..] => {
                let (mut numbers, mut offset) = ([&[0xedab_eedb][..], &[0; 27], &[0, 0, 4, 0]].concat(), 0);
                for (tag, value) in [1000, 1001, 1002, 1022].into_iter().zip(values) {
                    numbers.extend([tag, 6, offset, 1]);
                    offset += value.len() as u32 + 1;
                }
                numbers
                    .into_iter()
                    .flat_map(u32::to_be_bytes)
                    .chain(values.join("\0").into_bytes())
                    .collect()
            }
            _ => name.into(),
        }
    }

    fn open(names: &[&str]) -> Result<Packages, String> {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &&str| {
            let file = directory.path().join(name);
            fs::write(&file, content(name)).unwrap();
            file
        };
        Packages::open(&Vec::from_iter(names.iter().map(write))).map_err(|error| error.to_string())
    }

    #[test]
    fn selects_by_architecture_and_package_manager() {
        let packages = open(&[
            "deb shoal 0.4.0 1 amd64",
            "deb shoal 0.4.0 2 arm64",
            "rpm shoal 0.4.0 3 x86_64",
        ])
        .unwrap();
        let select = |facts| {
            packages
                .select(&HostFacts::parse(facts))
                .map(|package| package.build.clone())
                .map_err(|error| error.to_string())
        };
        assert_eq!(select("arch=x86_64\nnative=deb").unwrap(), "0.4.0-1");
        assert_eq!(
            select("arch=aarch64\nnative=deb\nformat=tarball").unwrap(),
            "0.4.0-2"
        );
        assert_eq!(select("arch=x86_64\nnative=rpm").unwrap(), "0.4.0-3");
        assert!(
            select("arch=riscv64\nnative=deb")
                .unwrap_err()
                .contains("pass one for riscv64")
        );
        assert!(
            select("arch=aarch64\nnative=rpm\nformat=rpm")
                .unwrap_err()
                .contains("pass the .rpm for aarch64")
        );
    }

    #[test]
    fn cli_without_daemons_names_the_linux_package() {
        let facts = HostFacts::parse("arch=aarch64\nnative=deb");
        let error = Packages(Vec::new()).select(&facts).unwrap_err().to_string();
        let expected = format!("--package shoal-{VERSION}-linux-aarch64.tar.gz");
        assert!(error.ends_with(&expected), "{error}");
    }

    #[test]
    fn rejects_other_files_old_releases_and_mixed_versions() {
        for (names, expected) in [
            (&["notes.tar.gz"][..], "is not a Shoal package"),
            (&["deb nginx 1.0 1 amd64"], "is not a Shoal package"),
            (&["deb shoal 0.3.0 1 amd64"], "needs 0.4.0 or newer"),
            (
                &["deb shoal 0.4.0 1 amd64", "deb shoal 0.5.0 1 arm64"],
                "pass only one version",
            ),
        ] {
            assert!(open(names).unwrap_err().contains(expected), "{names:?}");
        }
    }

    #[test]
    fn compares_versions_by_number() {
        assert!(is_older("0.9.0", "0.10.0") && is_older("2.3.4", "2.28") && !is_older("0.4.0", "0.4.0"));
    }
}
