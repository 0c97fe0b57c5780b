//! An image registry on the bed's switch, with optional password authentication. It serves plain HTTP, which
//! the bed's Engines accept for that subnet.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::host::IMPORT_TIMEOUT;
use super::run::{BedError, Result, describe, run_checked, wait_for, write};
use super::{Bed, Host};

/// The only user of a password-protected registry.
pub const USER: &str = "reader";
/// The password of that user.
pub const PASSWORD: &str = "letmein";
/// The bcrypt hash of `PASSWORD`.
pub const HASH: &str = "$2b$05$/BCErhYYHnue48CqU6daGekxCt0DQiXWXBa8U7yIbHQgrshjgB1nu";
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The authentication that a registry requires for pulls and pushes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// No authentication.
    Open,
    /// [`USER`] with [`PASSWORD`].
    Password,
}

/// A running registry. Dropping it kills the process.
#[derive(Debug)]
pub struct Registry {
    address: String,
    process: Child,
}

impl Registry {
    /// Starts a registry on `port` of the bed's switch. It stores its images in the bed's directory.
    pub fn start(bed: &Bed, port: u16, access: Access) -> Result<Self> {
        let dir = bed.dir().join(format!("registry-{port}"));
        let address = format!("{}:{port}", bed.switch_address());
        let config = write_config(&dir, &address, access)?;
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net=/run/netns/{}", bed.switch()))
            .args(["docker-registry", "serve"])
            .arg(config)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let line = describe(&command);
        let process = command.spawn().map_err(|source| BedError::NotStarted {
            command: line,
            source,
        })?;
        let registry = Self { address, process };
        let probe = format!("curl -s -o /dev/null http://{}/v2/", registry.address);
        wait_for("the registry", START_TIMEOUT, || match bed.at_switch(&probe) {
            Ok(out) if out.success() => Ok(()),
            Ok(out) => Err(out.text()),
            Err(error) => Err(error.to_string()),
        })?;
        Ok(registry)
    }

    /// Returns `HOST:PORT`, the prefix of the registry's image names.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Pushes the local image `image` from `host`, and returns its name in this registry.
    pub fn push(&self, host: &Host, image: &str) -> Result<String> {
        let name = format!("{}/{image}", self.address);
        let login = format!(
            "echo {PASSWORD} | docker login --username {USER} --password-stdin {}",
            self.address
        );
        let push = format!("{login} && docker tag {image} {name} && docker push {name} && docker rmi {name}");
        host.exec_with_timeout(IMPORT_TIMEOUT, &push)?.ok()?;
        host.sh(&format!("docker logout {}", self.address))?;
        Ok(name)
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ended = self.process.kill().and_then(|()| self.process.wait());
    }
}

fn write_config(dir: &std::path::Path, address: &str, access: Access) -> Result<PathBuf> {
    let users = dir.join("htpasswd");
    write(&users, format!("{USER}:{HASH}\n"))?;
    run_checked("mkdir", &["-p", &dir.join("data").to_string_lossy()])?;
    let auth = match access {
        Access::Open => String::new(),
        Access::Password => format!(
            "auth:\n  htpasswd:\n    realm: bed\n    path: {}\n",
            users.display()
        ),
    };
    let config = dir.join("config.yml");
    let text = format!(
        "version: 0.1\nstorage:\n  filesystem:\n    rootdirectory: {}\n  delete:\n    enabled: true\n\
         http:\n  addr: {address}\n{auth}",
        dir.join("data").display()
    );
    write(&config, text)?;
    Ok(config)
}
