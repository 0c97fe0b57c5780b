//! Runs the code blocks of `deploy/guide/run/recipes.md` as written, on a workstation that reaches two nodes through SSH.
//!
//! A client reads the notes of both stacks from the first deploy on, and none of its requests may fail. Each release of
//! the application has a name, which production's `/version` returns:
//!
//! | release | deployed by | change |
//! | --- | --- | --- |
//! | `dev` | the workstation | the tutorial's application |
//! | `job` | the pipeline | adds the migration job; the password changes afterwards |
//! | `pinned` | the pipeline, through SSH | adds a column; is rolled back, reversed and deployed again |
//! | `broken` | the pipeline, through SSH | its migration fails in staging |

mod github;

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_bed::{Bed, Engine, Host, Options, Output, Result, package, ssh};
use shoal_tests::cluster::{Cluster, PORT};
use shoal_tests::{guide, transcript};

use self::github::{GitHub, STEP_START};
use crate::exit_code::{FAILURE, ROLLOUT_FAILED, SUCCESS, assert_exit};
use crate::observer::{Observer, Step, Version};
use crate::setup::tutorial::start_mirror;
use crate::setup::workstation;

const PAGE: &str = "run/recipes.md";
const STAGING: &str = "Staging and production from one file";
const PIPELINE: &str = "A GitHub Actions pipeline";
const MIGRATION: &str = "A schema migration and its rollback";
const PASSWORD: &str = "Change a database's password without an outage";

const NODES: usize = 2;
const PROJECT: &str = "/root/project";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(400);

/// The migration is slow, so a `web` that did not wait for it would start without the column.
const ADD_COLUMN: &str = r#"ENV VERSION=pinned REVERSAL="ALTER TABLE notes DROP pinned"
ENV MIGRATION="SELECT pg_sleep(5); ALTER TABLE notes ADD IF NOT EXISTS pinned boolean""#;

#[test]
fn all_run_as_written_and_fail_no_request() -> Result<()> {
    let options = Options {
        engines: vec![Engine::V26],
        ..Options::under_load()
    };
    let bed = Bed::with(NODES + 1, &options)?;
    package::install_cli(ssh::set_up(&bed)?)?;
    let _mirror = start_mirror(&bed)?;
    bed.hosts()[..NODES]
        .iter()
        .try_for_each(package::install_shared)?;
    let team = Team::new(Cluster::from_installed(bed, NODES, NODES)?)?;
    let github = GitHub::install(team.workstation())?;

    production_runs_the_images_of_staging(&team)?;
    let request = |host: &Host| team.request(host);
    team.observer.watch(&team.cluster.bed, request, || {
        pipeline_releases_the_migration_job(&team, &github)?;
        password_changes_and_the_old_one_is_refused(&team)?;
        let workflow = switch_to_ssh(&team)?;
        migration_precedes_the_new_web(&team, &github, &workflow)?;
        rollback_keeps_the_schema_until_it_is_reversed(&team)?;
        failed_migration_leaves_the_old_web(&team, &github, &workflow)
    })
}

fn production_runs_the_images_of_staging(team: &Team) -> Result<()> {
    let [file, preparation, deploys] = blocks(STAGING);
    team.put("compose.yaml", &file)?;
    team.run(&preparation)?.ok()?;
    println!("{}", team.run(&deploys)?.ok()?);
    team.assert_same_images()?;

    let notes = team.run("curl -fs -d body=hello h1:8002/notes; curl -fs h2:8002/notes h2:8001/notes")?;
    assert_eq!(notes.ok()?, "hello\nhello", "only production has the note");
    let logs = team.run(quoted("shoal logs -p shop web"))?;
    assert_exit(&logs, SUCCESS, &["gunicorn"]);
    Ok(())
}

fn pipeline_releases_the_migration_job(team: &Team, github: &GitHub<'_>) -> Result<()> {
    let ([add_operator, workflow, _], [add_job, _]) = (blocks(PIPELINE), blocks(MIGRATION));
    team.run(&add_operator)?.ok()?;
    let tarball = package::shared_tarball(&team.cluster.bed)?;
    github.set_variable("SHOAL_URL", &format!("file://{tarball}"))?;

    team.edit("compose.yaml", |file| transcript::patched(file, &add_job))?;
    team.put("manage.py", include_str!("recipes/manage.py"))?;
    team.run("chmod +x manage.py")?.ok()?;
    team.add_to_dockerfile("COPY manage.py /\nENV VERSION=job")?;
    team.step("pipeline", || github.run(&workflow))?
        .assert_converged_to("job");
    team.assert_same_images()
}

fn password_changes_and_the_old_one_is_refused(team: &Team) -> Result<()> {
    let old = team.run("shoal exec shop_db cat /run/secrets/postgres")?.ok()?;
    let connect = format!("import psycopg2; psycopg2.connect(host='db', user='postgres', password='{old}')");
    let log_in = || team.run(&format!("shoal exec shop_web.1 python3 -c \"{connect}\""));
    log_in()?.ok()?;
    let (database, images) = (team.cluster.running("shop_db"), team.image_ids("shop_web")?);

    let commands = blocks::<3>(PASSWORD).concat();
    team.step("password", || team.run(&commands))?
        .assert_converged_to("job");
    assert_exit(&log_in()?, 1, &["password authentication failed"]);
    assert_exit(
        &team.run("shoal stack rollback shop")?,
        2,
        &["shop_postgres", "--yes"],
    );
    assert_eq!(team.cluster.running("shop_db"), database);
    assert_eq!(team.image_ids("shop_web")?, images);
    Ok(())
}

/// Closes the managers' port to the runner, and returns the workflow with the step for SSH.
fn switch_to_ssh(team: &Team) -> Result<String> {
    for node in team.cluster.managers() {
        ssh::add_user(node, "ci", "")?;
    }
    team.run(&format!(
        "gh secret set SSH_KEY <~/.ssh/id_ed25519
         sed 's/,[^ ]*/.example.com/' ~/.ssh/known_hosts | gh secret set KNOWN_HOSTS
         nft 'add table inet closed; add chain inet closed out {{ type filter hook output priority 0; }}'
         nft add rule inet closed out tcp dport {PORT} reject"
    ))?
    .ok()?;
    let [_, workflow, ssh_step] = blocks(PIPELINE);
    let deploy = format!("{STEP_START}run: shoal deploy");
    Ok(workflow.replacen(&deploy, &format!("{ssh_step}{deploy}"), 1))
}

fn migration_precedes_the_new_web(team: &Team, github: &GitHub<'_>, workflow: &str) -> Result<()> {
    // This version crashes at its start if the column is missing.
    team.edit("notes.py", |code| {
        code.replace("ORDER BY id", "ORDER BY pinned, id") + "list_notes()\n"
    })?;
    team.add_to_dockerfile(ADD_COLUMN)?;
    team.step("migration", || github.run(workflow))?
        .assert_converged_to("pinned");
    team.assert_same_images()
}

fn rollback_keeps_the_schema_until_it_is_reversed(team: &Team) -> Result<()> {
    let [_, commands] = blocks(MIGRATION);
    let (rollback, reversal) = commands.split_once('\n').expect("the block has two commands");
    let read_column = || team.run("shoal exec shop_db psql -U postgres -c 'SELECT pinned FROM notes'");
    team.step("rollback", || team.run(rollback))?
        .assert_converged_to("job");
    assert_exit(&read_column()?, SUCCESS, &[]);
    team.step("reversal", || team.run(reversal))?
        .assert_converged_to("job");
    assert_exit(&read_column()?, 1, &["column \"pinned\" does not exist"]);

    let again = [
        quoted("shoal service update --force shop_migrate"),
        quoted("shoal deploy --env-file production.env --images-from shop-staging"),
    ];
    team.step("same image again", || team.run(&again.join("\n")))?
        .assert_converged_to("pinned");
    Ok(())
}

fn failed_migration_leaves_the_old_web(team: &Team, github: &GitHub<'_>, workflow: &str) -> Result<()> {
    let tasks = || ["shop-staging_web", "shop_web"].map(|service| team.cluster.running(service));
    let before = tasks();
    team.add_to_dockerfile("ENV VERSION=broken MIGRATION=\"DROP TABLE missing\"")?;
    let step = team.step("failed migration", || github.run(workflow))?;
    assert_exit(&step.output, ROLLOUT_FAILED, &["shop-staging_migrate"]);
    assert_eq!(step.final_versions(), [Some("pinned")].into());
    assert_eq!(tasks(), before);
    // The rollback leaves staging's job at the broken image, which must not reach production.
    assert_exit(&team.run("shoal stack rollback shop-staging")?, SUCCESS, &[]);
    let promotion = team.run("shoal deploy --env-file production.env --images-from shop-staging")?;
    assert_exit(&promotion, FAILURE, &["share a build but have different images"]);
    assert_eq!(tasks()[1], before[1]);
    Ok(())
}

/// Returns all code blocks of a recipe.
fn blocks<const N: usize>(heading: &str) -> [String; N] {
    let section = guide::section(PAGE, heading);
    let blocks = section.split("```").skip(1).step_by(2);
    let content = |block: &str| block.split_once('\n').expect("a block has lines").1.to_owned();
    let blocks: Vec<String> = blocks.map(content).collect();
    blocks
        .try_into()
        .expect("the test runs every block of the recipe")
}

/// Returns a command that the page must contain.
fn quoted(command: &str) -> &str {
    assert!(guide::page(PAGE).contains(command), "{PAGE} lacks `{command}`");
    command
}

/// The cluster, the workstation with the project, and the application's client.
struct Team {
    cluster: Cluster,
    observer: Observer,
}

impl Team {
    /// Gives the workstation the tutorial's application, and a context like that of `cluster create`.
    fn new(cluster: Cluster) -> Result<Self> {
        // All nodes share one machine's cores, so allow for a node that is merely slow.
        cluster.ok("cluster update --ack-timeout 20s")?;
        let token = cluster.ok("operator add me --role admin --quiet")?;
        let team = Self {
            cluster,
            observer: Observer::default(),
        };
        team.workstation().apt_install("openssl")?;
        for name in ["Dockerfile", "notes.py", "schema.sql"] {
            team.put(name, &guide::page(&format!("../examples/notes/{name}")))?;
        }
        for node in team.cluster.managers() {
            let (address, name) = (node.address(), node.name());
            team.run(&format!("echo '{address} {name}.example.com' >>/etc/hosts"))?
                .ok()?;
        }
        team.run(&format!(
            "shoal context create demo --manager ssh://root@h1,ssh://root@h2 --token {token}
             shoal context use demo"
        ))?
        .ok()?;
        Ok(team)
    }

    fn workstation(&self) -> &Host {
        workstation(&self.cluster.bed)
    }

    /// Runs commands in the project's directory, until one fails.
    fn run(&self, commands: &str) -> Result<Output> {
        self.workstation().put("/root/commands", commands)?;
        self.workstation().exec_with_timeout(
            COMMAND_TIMEOUT,
            &format!("cd {PROJECT} && bash -e -o pipefail /root/commands"),
        )
    }

    fn put(&self, name: &str, content: &str) -> Result<()> {
        self.workstation().put(&format!("{PROJECT}/{name}"), content)
    }

    fn edit(&self, name: &str, change: impl FnOnce(&str) -> String) -> Result<()> {
        let content = self.workstation().get(&format!("{PROJECT}/{name}"))?;
        self.put(name, &change(&content))
    }

    fn add_to_dockerfile(&self, lines: &str) -> Result<()> {
        self.edit("Dockerfile", |file| format!("{file}{lines}\n"))
    }

    /// Runs a command, during which no request of the client may fail.
    fn step(&self, name: &str, command: impl FnOnce() -> Result<Output>) -> Result<Step> {
        let step = self.observer.step(name, command)?;
        step.assert_no_failure();
        Ok(step)
    }

    /// Reads the notes of both stacks, and returns production's version. The workstation's turn goes to a node.
    fn request(&self, host: &Host) -> Version {
        let bed = &self.cluster.bed;
        let node = bed.host(host.number().min(NODES)).address();
        let curl = format!(
            "curl -fsS --fail-early -m 30 --noproxy '*' -H 'Connection: close' \
             {node}:8002/version {node}:8002/notes {node}:8001/notes"
        );
        let output = bed.at_switch(&curl).expect("curl starts");
        match output.stdout.split_once(' ') {
            Some((version, _)) if output.success() => Ok(version.to_owned()),
            _ => Err(output.text()),
        }
    }

    /// Returns the ids of the images that a service's containers run.
    fn image_ids(&self, service: &str) -> Result<BTreeSet<String>> {
        let mut ids = BTreeSet::new();
        for running in self.cluster.running(service) {
            let path = format!("/containers/{}/json", running.container);
            let container = self.cluster.bed.host(running.host).engine_get(&path)?;
            ids.insert(container["Image"].as_str().expect("an image id").to_owned());
        }
        Ok(ids)
    }

    fn assert_same_images(&self) -> Result<()> {
        for service in ["web", "db"] {
            let staging = self.image_ids(&format!("shop-staging_{service}"))?;
            assert_eq!(staging.len(), 1, "{service}: {staging:?}");
            assert_eq!(self.image_ids(&format!("shop_{service}"))?, staging, "{service}");
        }
        Ok(())
    }
}
