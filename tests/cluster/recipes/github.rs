//! A stand-in for GitHub Actions on one host. It knows a job's `env`, `run` steps, the checkout, and expressions that
//! name a secret or a variable.
//!
//! Jobs run as the user `runner`, who has Docker, but no context and no `shoal`.

use shoal_bed::{Host, Output, Result};

use super::{COMMAND_TIMEOUT, PROJECT};

/// Holds the value of each expression, in a file such as `secrets.SSH_KEY`.
const VALUES: &str = "/root/github";
const JOB: &str = "/home/runner/job";
/// The text before each step of a workflow.
pub(super) const STEP_START: &str = "      - ";

/// Runs the file `step` with the variables and the path that earlier steps have added.
const STEP_SHELL: &str = r#"
export RUNNER_TEMP="$PWD/temp" GITHUB_PATH="$PWD/path" GITHUB_ENV="$PWD/env"
PATH=$(tr '\n' : <path)/usr/bin
while read -r variable; do export "$variable"; done <env
cd work && exec bash -e ../step
"#;

pub(super) struct GitHub<'a>(&'a Host);

impl<'a> GitHub<'a> {
    /// Adds the runner's user, and a `gh` that knows `secret set NAME`.
    pub(super) fn install(host: &'a Host) -> Result<Self> {
        host.put(
            "/usr/local/bin/gh",
            format!("#!/bin/sh\n[ \"$1 $2\" = 'secret set' ] && cat >{VALUES}/secrets.$3\n"),
        )?;
        host.sh(&format!(
            "mkdir {VALUES} && chmod +x /usr/local/bin/gh && useradd --create-home --groups docker runner"
        ))?;
        Ok(Self(host))
    }

    pub(super) fn set_variable(&self, name: &str, value: &str) -> Result<()> {
        self.0.put(&format!("{VALUES}/vars.{name}"), value)
    }

    /// Runs the only job of `workflow` until a step fails. Returns the output of the last step that ran.
    pub(super) fn run(&self, workflow: &str) -> Result<Output> {
        let (job, steps) = workflow.split_once("    steps:\n").expect("the job has steps");
        let (_, env) = job.split_once("    env:\n").expect("the job has variables");
        let env: String = env
            .lines()
            .map(|line| line.trim().replacen(": ", "=", 1) + "\n")
            .collect();
        let mut output = self.0.exec(&format!(
            "rm -rf {JOB} && mkdir -p {JOB}/temp {JOB}/work && touch {JOB}/path"
        ))?;
        self.0.put(&format!("{JOB}/env"), self.evaluate(&env)?)?;
        self.0.put(&format!("{JOB}/shell"), STEP_SHELL)?;
        for step in steps.split(STEP_START).skip(1) {
            if !output.success() {
                break;
            }
            output = self.run_step(step)?;
            println!("- {step}{}", output.text());
        }
        Ok(output)
    }

    fn run_step(&self, step: &str) -> Result<Output> {
        if step.starts_with("uses: actions/checkout@") {
            return self.0.exec(&format!("cp -r {PROJECT}/. {JOB}/work"));
        }
        let script = step.strip_prefix("run: ").expect("the step is a script");
        let script = self.evaluate(script.trim_start_matches('|'))?;
        self.0.put(&format!("{JOB}/step"), script)?;
        let as_runner = "setpriv --reuid runner --regid runner --init-groups --reset-env";
        self.0.exec_with_timeout(
            COMMAND_TIMEOUT,
            &format!("cd {JOB} && chown -R runner: . && {as_runner} sh shell"),
        )
    }

    /// Replaces each `${{ NAME }}` with its value.
    fn evaluate(&self, text: &str) -> Result<String> {
        let Some((before, rest)) = text.split_once("${{ ") else {
            return Ok(text.to_owned());
        };
        let (name, after) = rest.split_once(" }}").expect("an expression is closed");
        let value = self.0.get(&format!("{VALUES}/{name}"))?;
        Ok(format!("{before}{}{}", value.trim_end(), self.evaluate(after)?))
    }
}
