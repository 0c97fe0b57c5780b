//! CLI contexts on a workstation that has an operator certificate and runs no daemon. The CLI must reach the
//! cluster after any one manager fails.
//!
//! As in Docker, a context is a named connection: here, the managers' addresses and the operator's
//! credentials.

use std::time::Duration;

use shoal_bed::{Bed, Host, Output, Result, image, package, wait_for};
use shoal_tests::cluster::Cluster;

use crate::exit_code::{FAILURE, NO_MANAGER};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Deadline for a command while one manager's host is down. It is far below the connect timeout.
const RESPONSE_DEADLINE_S: u32 = 4;

/// Forms a cluster on `hosts` hosts, and adds one more host as the workstation.
fn cluster_and_workstation(hosts: usize, managers: usize) -> Result<Cluster> {
    let bed = Bed::new(hosts + 1)?;
    image::load(bed.hosts())?;
    // The package is installed on the workstation too, so its idle daemons are stopped.
    let cluster = Cluster::form_with(bed, managers, hosts)?;
    workstation(&cluster).sh("systemctl stop shoal-agent shoal-manager")?;
    Ok(cluster)
}

fn workstation(cluster: &Cluster) -> &Host {
    cluster.bed.hosts().last().expect("a bed has hosts")
}

fn operator_token(cluster: &Cluster, name: &str) -> Result<String> {
    cluster.ok(&format!("operator add {name} --role admin --quiet"))
}

fn known_manager_count(host: &Host) -> Result<usize> {
    let json = host.sh("shoal context ls --format json")?;
    let row: serde_json::Value = serde_json::from_str(&json).expect("one context, as JSON");
    Ok(row["Managers"].as_str().expect("addresses").split(',').count())
}

fn assert_rejected(out: &Output, code: i32, message: &str) {
    assert_eq!(out.code, Some(code), "{message}: {}", out.text());
    assert!(out.stderr.contains(message), "{message}: {}", out.text());
}

#[test]
fn context_survives_the_loss_of_its_first_manager() -> Result<()> {
    let cluster = cluster_and_workstation(3, 1)?;
    let (first, client) = (cluster.bed.host(1), workstation(&cluster));
    let token = operator_token(&cluster, "ann")?;
    // Omit the port, and pass the token on stdin.
    client.sh(&format!(
        "echo {token} | shoal context create prod --manager {} --token -",
        first.address()
    ))?;
    assert_eq!(client.sh("shoal context show")?, "prod");
    assert_eq!(known_manager_count(client)?, 1);
    cluster.ok("node promote h2 h3")?;
    // Each command refreshes the context's list of managers.
    wait_for(
        "the workstation to store three manager addresses",
        TIMEOUT,
        || {
            client.sh("shoal node ls").map_err(|e| e.to_string())?;
            let known = known_manager_count(client).map_err(|e| e.to_string())?;
            if known == 3 {
                Ok(())
            } else {
                Err(format!("{known} managers"))
            }
        },
    )?;

    // Lose the manager that the context was created with.
    first.power_off()?;
    client.wait_sh(
        "the remaining managers to elect a leader",
        TIMEOUT,
        "shoal service create --name one --detach --no-resolve-image shoal/web:1",
    )?;
    for _ in 0..6 {
        client.sh(&format!("timeout {RESPONSE_DEADLINE_S} shoal service ls"))?;
    }
    let out = client.exec(&format!("shoal --host {} node ls", first.address()))?;
    assert_rejected(
        &out,
        NO_MANAGER,
        &format!("cannot connect to {}:4600", first.address()),
    );
    client.sh(&format!("shoal --host {} node ls", cluster.bed.host(2).address()))?;

    // Lose all managers.
    cluster.bed.host(2).power_off()?;
    cluster.bed.host(3).power_off()?;
    let out = client.exec("shoal node ls")?;
    assert_rejected(&out, NO_MANAGER, "cannot connect to any manager of context prod");
    for host in &cluster.bed.hosts()[..3] {
        assert!(out.stderr.contains(host.address()), "{}", out.text());
    }
    Ok(())
}

#[test]
fn context_errors_name_their_cause() -> Result<()> {
    let cluster = cluster_and_workstation(1, 1)?;
    let (manager, client) = (cluster.bed.host(1).address().to_owned(), workstation(&cluster));
    let create = |address: &str, token: &str| {
        client.exec(&format!(
            "shoal context create prod --manager {address} --token {token}"
        ))
    };
    assert_rejected(
        &client.exec("shoal node ls")?,
        NO_MANAGER,
        "`shoal context create NAME --manager ADDR --token TOKEN`",
    );
    let worker_token = cluster.ok("cluster join-token worker --quiet")?;
    assert_rejected(
        &create(&manager, &worker_token)?,
        FAILURE,
        "this is the worker token, but the operator token is required",
    );
    assert_rejected(
        &create(&manager, "SHOAL-1-nonsense")?,
        FAILURE,
        "not a join token",
    );
    let old_token = operator_token(&cluster, "ann")?;
    assert_rejected(
        &create("10.99.0.99", &old_token)?,
        NO_MANAGER,
        "cannot connect to 10.99.0.99:4600",
    );
    assert_rejected(
        &create(&format!("{manager}:22"), &old_token)?,
        NO_MANAGER,
        "Connection refused",
    );
    let new_token = cluster.ok("operator token ann --quiet")?;
    assert_rejected(
        &create(&manager, &old_token)?,
        FAILURE,
        "the token belongs to no operator",
    );
    client.sh("! shoal context show && test -z \"$(shoal context ls -q)\"")?;
    create(&manager, &new_token)?.ok()?;
    let duplicate = create(&manager, &new_token)?;
    assert_rejected(&duplicate, FAILURE, "context prod already exists");
    // Create a second context and switch between the two.
    client.sh(&format!(
        "shoal context create test --manager {manager} --token {}",
        operator_token(&cluster, "bob")?
    ))?;
    assert_eq!(client.sh("shoal context show")?, "prod");
    assert_eq!(client.sh("shoal context use test && shoal context show")?, "test");
    client.sh("shoal --context prod node ls")?;
    assert_rejected(
        &client.exec("shoal --context nope node ls")?,
        FAILURE,
        "context nope not found",
    );
    client.sh("shoal context rm test && ! shoal context show")?;
    // A token creates only one context.
    let one_use_token = operator_token(&cluster, "eve")?;
    let create_test = format!("shoal context create test --manager {manager} --token {one_use_token}");
    client.sh(&format!(
        "{create_test} && shoal --context test node ls && shoal context rm test"
    ))?;
    let message = "was already used";
    assert_rejected(&client.exec(&create_test)?, FAILURE, message);

    client.sh("shoal context use prod && shoal node ls")?;
    // Only the owner may read the private key.
    let modes = "find /root/.config/shoal/contexts -type f -name '*key*' -printf '%m\\n' | sort -u";
    assert_eq!(client.sh(modes)?, "600");
    Ok(())
}

#[test]
fn reports_an_uninitialised_or_stopped_manager() -> Result<()> {
    let bed = Bed::new(1)?;
    let host = bed.host(1);
    package::install(host, "")?.ok()?;
    host.wait_sh(
        "the manager to be in the waiting state",
        TIMEOUT,
        "shoal-manager status | grep -q waiting",
    )?;
    assert_rejected(
        &host.exec("shoal node ls")?,
        NO_MANAGER,
        "it is not in a cluster yet",
    );
    host.sh("systemctl stop shoal-manager")?;
    let out = host.exec("shoal node ls")?;
    assert_rejected(&out, NO_MANAGER, "systemctl status shoal-manager");
    Ok(())
}
