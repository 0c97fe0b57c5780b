//! Tests `cluster create`, `node add`, `cluster upgrade --package` and `ssh://` contexts through Debian's sshd. The last
//! host of each bed is the workstation.

mod lifecycle;
mod refusals;
pub(crate) mod tutorial;

use std::time::Duration;

use shoal_bed::{Bed, Engine, Host, Output, Result, package, ssh};

/// Allows for the installation of an Engine.
const SETUP_TIMEOUT: Duration = Duration::from_secs(600);

/// Creates a host for each of `engines`, and a workstation with the CLI.
pub(crate) fn bed_with_workstation(engines: &[Engine]) -> Result<Bed> {
    let bed = Bed::with_engines(&[engines, &[Engine::Absent]].concat())?;
    package::install_cli(ssh::set_up(&bed)?)?;
    Ok(bed)
}

pub(crate) fn workstation(bed: &Bed) -> &Host {
    bed.host(bed.hosts().len())
}

/// Runs `shoal` on the workstation.
pub(crate) fn shoal(bed: &Bed, arguments: &str) -> Result<Output> {
    workstation(bed).exec_with_timeout(SETUP_TIMEOUT, &format!("shoal {arguments}"))
}

/// Asserts the exit code of a command, and that its output has each of `texts`.
#[track_caller]
pub(crate) fn assert_output(output: &Output, code: i32, texts: &[&str]) {
    let text = output.text();
    assert_eq!(output.code, Some(code), "{text}");
    for expected in texts {
        assert!(text.contains(expected), "{expected:?} is missing from: {text}");
    }
}
