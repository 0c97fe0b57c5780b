//! Mutation testing: checks that the simulation detects each bug in the mutant tables.
//!
//! All mutants are patched into a copy of the core, the agent and the simulation. The copy is built once, and
//! an environment variable selects the active mutant. The rest of its workspace consists of links to the real one, so
//! cargo reuses every other compiled package. Files outside the copy are not modified.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

use crate::mutants::{GUARANTEE_MUTANTS, MUTANTS};

/// The packages that are copied.
const COPIED: [&str; 3] = ["manager/core", "agent", "tests/sim"];

/// The directories that hold the workspace's packages.
const LINKED: [&str; 5] = ["proto", "manager", "agent", "ctl", "tests"];

/// Location of the copy's workspace, relative to the root of the real one.
const COPY: &str = "target/mutation";

/// The directory of the copied packages in that workspace. Cargo names its output after a package's relative path, so
/// this keeps their output apart from that of the originals.
const MUTATED: &str = "mutated";

/// The environment variable that holds the number of the active mutant.
const MUTANT_ENV: &str = "SHOAL_MUTANT";

/// Source of the module that is added to each copied package to test whether a mutant is active.
const MODULE: &str = r#"//! Which mistake is made in this run.

use std::sync::LazyLock;

static CHOSEN: LazyLock<Option<usize>> = LazyLock::new(|| std::env::var("SHOAL_MUTANT").ok()?.parse().ok());

pub(crate) fn on(number: usize) -> bool {
    *CHOSEN == Some(number)
}
"#;

/// Number of seeds that the copy must pass with no mutant active.
const BASELINE_SEEDS: u64 = 20;

/// Runs up to `seeds` seeds against each of their mutants and prints the results. Returns the number of undetected
/// mutants.
///
/// Fails if the copy cannot be created or built, or if it fails with no mutant active.
pub(crate) fn run_seeds(seeds: u64) -> io::Result<usize> {
    prepare(&format!("sim --seeds {BASELINE_SEEDS}"))?;
    let mut missed = 0;
    for (number, mutant) in MUTANTS.iter().enumerate() {
        missed += usize::from(!detect(
            number,
            mutant.name,
            &format!("sim --seeds {seeds}"),
            "seed ",
        )?);
    }
    Ok(missed)
}

/// Like [`run_seeds`], for the mutants of the guarantees. The named cases suffice, so the copy is not optimised.
pub(crate) fn run_guarantees() -> io::Result<usize> {
    let arguments = "guarantees --cases 0";
    prepare(arguments)?;
    let mut missed = 0;
    for (number, mutant) in (MUTANTS.len()..).zip(&GUARANTEE_MUTANTS) {
        let (guarantee, _) = mutant
            .name
            .split_once(':')
            .expect("the name starts with a guarantee");
        missed += usize::from(!detect(number, mutant.name, arguments, guarantee)?);
    }
    Ok(missed)
}

fn root() -> io::Result<PathBuf> {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize()
}

/// Brings the copy up to date, and checks that `cargo ARGUMENTS` passes with no mutant active.
fn prepare(arguments: &str) -> io::Result<()> {
    let root = root()?;
    let copy = root.join(COPY);
    let mut manifest = fs::read_to_string(root.join("Cargo.toml"))?;
    for folder in COPIED {
        copy_with_mutants(&root, &copy.join(MUTATED), Path::new(folder))?;
        manifest = manifest.replace(&format!("\"{folder}\""), &format!("\"{MUTATED}/{folder}\""));
    }
    for folder in LINKED.iter().filter(|folder| !copy.join(folder).is_symlink()) {
        symlink(root.join(folder), copy.join(folder))?;
    }
    // The guarantee check includes a page of the guide.
    let deploy = copy.join(MUTATED).join("deploy");
    if !deploy.is_symlink() {
        symlink(root.join("deploy"), deploy)?;
    }
    fs::write(copy.join("Cargo.toml"), manifest)?;
    fs::copy(root.join("Cargo.lock"), copy.join("Cargo.lock"))?;
    // The alias `sim` names this file by a relative path.
    fs::create_dir_all(copy.join(".cargo"))?;
    fs::copy(root.join(".cargo/sim.toml"), copy.join(".cargo/sim.toml"))?;
    if !cargo(arguments)?.status()?.success() {
        let message = format!("the copy in {COPY} fails with no mutant active: see above");
        return Err(io::Error::other(message));
    }
    Ok(())
}

/// Runs `cargo ARGUMENTS` with one mutant active and prints the result. Returns whether the run fails with a line that
/// starts with `prefix`.
fn detect(number: usize, name: &str, arguments: &str, prefix: &str) -> io::Result<bool> {
    let out = cargo(arguments)?.env(MUTANT_ENV, number.to_string()).output()?;
    let text = String::from_utf8_lossy(&out.stderr) + String::from_utf8_lossy(&out.stdout);
    let failure = text
        .lines()
        .find(|line| !out.status.success() && line.starts_with(prefix));
    println!("{number}: {name}: {}", failure.unwrap_or("NOT FOUND"));
    Ok(failure.is_some())
}

/// Returns a cargo command that runs in the copy, with the real workspace's target directory.
fn cargo(arguments: &str) -> io::Result<Command> {
    let root = root()?;
    let target = root.join(env::var_os("CARGO_TARGET_DIR").unwrap_or("target".into()));
    let mut command = Command::new(env!("CARGO"));
    command.args(arguments.split(' ')).current_dir(root.join(COPY));
    command.env_remove(MUTANT_ENV).env("CARGO_TARGET_DIR", target);
    // Build scripts would run again if they saw the variables that cargo has set for this program.
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    Ok(command)
}

/// Copies a directory recursively, patching the mutants into its files. Unchanged files keep their time.
fn copy_with_mutants(root: &Path, copy: &Path, folder: &Path) -> io::Result<()> {
    fs::create_dir_all(copy.join(folder))?;
    for entry in fs::read_dir(root.join(folder))? {
        let entry = entry?;
        let path: PathBuf = folder.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_with_mutants(root, copy, &path)?;
            continue;
        }
        let text = with_mutants(&path, fs::read_to_string(root.join(&path))?);
        if !fs::read_to_string(copy.join(&path)).is_ok_and(|old| old == text) {
            fs::write(copy.join(&path), text)?;
        }
    }
    Ok(())
}

/// Replaces each mutant's expression with an `if` that selects the faulty or the correct one at run time.
fn with_mutants(path: &Path, mut text: String) -> String {
    let numbered = MUTANTS.iter().chain(&GUARANTEE_MUTANTS).enumerate();
    for (number, mutant) in numbered.filter(|(_, mutant)| Path::new(mutant.file) == path) {
        let (from, to) = (mutant.from, mutant.to);
        let switch = format!("(if crate::mutant::on({number}) {{ {to} }} else {{ {from} }})");
        text = text.replacen(from, &switch, 1);
    }
    if path.ends_with("lib.rs") {
        // The patched code need not pass the lints.
        text = format!("#![allow(warnings)]\n{text}\nmod mutant {{\n{MODULE}}}\n");
    }
    text
}
