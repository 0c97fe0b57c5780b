//! Mutation testing: checks that the simulation detects each bug in the mutant table.
//!
//! All mutants are patched into a copy of the core, the agent and the simulation. The copy is built once, and
//! an environment variable selects the active mutant. Files outside the copy are not modified.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::mutants::MUTANTS;

/// The packages that are copied. The others are used in place.
const COPIED: [&str; 3] = ["manager/core", "agent", "tests/sim"];

/// Location of the copy, relative to the workspace root.
const COPY: &str = "target/mutants";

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

/// Runs up to `seeds` seeds against each mutant and prints the results. Returns the number of undetected
/// mutants.
///
/// Fails if the copy cannot be created or built, or if it fails with no mutant active.
pub(crate) fn run(seeds: u64) -> io::Result<usize> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .canonicalize()?;
    let copy = root.join(COPY);
    for folder in COPIED {
        let to = copy.join(folder);
        if to.exists() {
            fs::remove_dir_all(&to)?;
        }
        copy_with_mutants(&root, &copy, Path::new(folder))?;
    }
    fs::write(copy.join("Cargo.toml"), manifest(&root)?)?;
    fs::copy(root.join("Cargo.lock"), copy.join("Cargo.lock"))?;
    if !simulation(&copy, BASELINE_SEEDS).status()?.success() {
        let message = format!("the copy in {COPY} fails with no mutant active: see above");
        return Err(io::Error::other(message));
    }
    let mut missed = 0;
    for (number, mutant) in MUTANTS.iter().enumerate() {
        let detected = run_mutant(&copy, number, seeds)?;
        missed += usize::from(detected.is_none());
        let detected = detected.unwrap_or_else(|| "NOT FOUND".to_owned());
        println!("{number}: {}: {detected}", mutant.name);
    }
    Ok(missed)
}

/// Runs the simulation with mutant `number` active. Returns the output line that names the failing seed, if
/// any.
fn run_mutant(copy: &Path, number: usize, seeds: u64) -> io::Result<Option<String>> {
    let out = simulation(copy, seeds)
        .env(MUTANT_ENV, number.to_string())
        .output()?;
    if out.status.success() {
        return Ok(None);
    }
    let stderr = String::from_utf8_lossy(&out.stderr);
    Ok(stderr
        .lines()
        .find(|line| line.starts_with("seed "))
        .map(str::to_owned))
}

/// Returns the command that runs `seeds` seeds in the copy.
fn simulation(copy: &Path, seeds: u64) -> Command {
    let mut command = Command::new(env!("CARGO"));
    command.args(["test", "--config", "../../.cargo/sim.toml", "--quiet"]);
    command.args([
        "--package",
        "shoal-sim",
        "--test",
        "sim",
        "--",
        "--seeds",
        &seeds.to_string(),
    ]);
    command.current_dir(copy).env_remove(MUTANT_ENV);
    // The copy is inside the workspace's target directory, and shares its compiled dependencies.
    command.env("CARGO_TARGET_DIR", copy.join(".."));
    command
}

/// Copies a directory recursively, patching the mutants into its files.
fn copy_with_mutants(root: &Path, copy: &Path, folder: &Path) -> io::Result<()> {
    fs::create_dir_all(copy.join(folder))?;
    for entry in fs::read_dir(root.join(folder))? {
        let entry = entry?;
        let path: PathBuf = folder.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_with_mutants(root, copy, &path)?;
        } else {
            let text = fs::read_to_string(root.join(&path))?;
            fs::write(copy.join(&path), with_mutants(&path, text))?;
        }
    }
    Ok(())
}

/// Replaces each mutant's expression with an `if` that selects the faulty or the correct one at run time.
fn with_mutants(path: &Path, mut text: String) -> String {
    let numbered = MUTANTS.iter().enumerate();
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

/// Returns the copy's workspace manifest. The copied packages are its members, and all other path
/// dependencies become absolute.
fn manifest(root: &Path) -> io::Result<String> {
    let text = fs::read_to_string(root.join("Cargo.toml"))?;
    let members = text.split_once("members = [");
    let head_and_rest = members.and_then(|(head, rest)| Some((head, rest.split_once(']')?.1)));
    let (head, rest) = head_and_rest.ok_or_else(|| io::Error::other("Cargo.toml has no members list"))?;
    let absolute = format!("path = \"{}/", root.display());
    let mut rest = rest.replace("path = \"", &absolute);
    for folder in COPIED {
        rest = rest.replace(&format!("{absolute}{folder}\""), &format!("path = \"{folder}\""));
    }
    Ok(format!("{head}members = {COPIED:?}{rest}"))
}
