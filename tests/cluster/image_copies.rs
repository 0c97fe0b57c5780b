//! Images that reach a node from another node, or ahead of an update. The hosts have every kind of image store.

use std::time::Duration;

use shoal_bed::registry::{Access, Registry};
use shoal_bed::{Bed, Engine, Host, Result, image};
use shoal_tests::cluster::Cluster;

use crate::exit_code::{ROLLOUT_FAILED, assert_exit};
use crate::operators::{add_operator, run_as};

const TIMEOUT: Duration = Duration::from_secs(240);
const UPDATE: &str = "--update-monitor 1s --restart-delay 1s";

shoal_tests::scenarios!(
    stores: Cluster,
    formed,
    [
        pinned_image_is_copied_between_all_stores,
        corrupt_copy_is_discarded_for_the_next_source,
        spare_is_pulled_if_its_only_source_is_corrupt,
        update_fetches_its_image_ahead_and_a_single_replica_gets_a_spare,
        build_without_an_image_name_is_uploaded_once_and_pruned,
        production_takes_the_upload_that_staging_runs_on_another_node,
    ]
);

fn formed() -> Result<Cluster> {
    let bed = Bed::with_engines(&[Engine::V28, Engine::V20, Engine::V26, Engine::V28])?;
    image::load(&bed.hosts()[..1])?;
    Cluster::form(bed, 1)
}

/// An image with a random file, which only the registry has.
struct Pushed {
    name: String,
    checksum: String,
}

fn push(cluster: &Cluster, registry: &Registry, name: &str) -> Result<Pushed> {
    let host = cluster.bed.host(1);
    let checksum = host.sh(&format!(
        "mkdir -p {name} && cd {name} && head -c 300K /dev/urandom >blob && printf 'FROM shoal/idle:1\\nCOPY blob /\\n' >Dockerfile \
         && docker build -q -t {name} . >/dev/null && md5sum <blob"
    ))?;
    let pushed = registry.push(host, name)?;
    host.sh(&format!("docker rmi {name}"))?;
    Ok(Pushed {
        name: pushed,
        checksum,
    })
}

fn assert_runs(host: &Host, service: &str, image: &Pushed) -> Result<()> {
    let checksum = format!("docker exec $(docker ps -q -f name={service}) sh -c 'md5sum </blob'");
    assert_eq!(host.wait_sh("the task", TIMEOUT, &checksum)?, image.checksum);
    Ok(())
}

/// Damages the random files in a containerd store.
fn corrupt_pushed_layers(host: &Host) -> Result<()> {
    host.sh(
        "for blob in $(find /var/lib/containerd /var/lib/docker -path '*/blobs/sha256/*' -size +295k -size -310k); do \
         printf rot | dd of=$blob bs=1 seek=100000 conv=notrunc; done; test -n \"$blob\"",
    ).map(drop)
}

fn has_image(host: &Host, repository: &str) -> bool {
    host.sh(&format!("docker images -q {repository}"))
        .is_ok_and(|ids| !ids.is_empty())
}

fn wait_for_holders(cluster: &Cluster, repository: &str, count: usize) -> Result<()> {
    shoal_bed::wait_for(&format!("{count} hosts with {repository}"), TIMEOUT, || {
        let holders = cluster
            .bed
            .hosts()
            .iter()
            .filter(|host| has_image(host, repository));
        let names: Vec<_> = holders.map(Host::name).collect();
        (names.len() == count).then_some(()).ok_or(format!("{names:?}"))
    })
}

/// The image goes from containerd to containerd, through both classic formats, and back. Each source is the only one.
fn pinned_image_is_copied_between_all_stores(cluster: &Cluster) -> Result<()> {
    let registry = Registry::start(&cluster.bed, 5001, Access::Open)?;
    let image = push(cluster, &registry, "relay")?;
    cluster.ok(&format!(
        "service create --name relay {UPDATE} --constraint node.hostname==h1 {}",
        image.name
    ))?;
    drop(registry);
    let move_task = |from: usize, to: usize| {
        cluster.shoal(&format!(
            "service update --constraint-rm node.hostname==h{from} --constraint-add node.hostname==h{to} relay"
        ))
    };
    let delete = |host: usize| {
        let command = format!(
            "docker rm -f $(docker ps -aq -f name=relay); docker rmi -f $(docker images -q {})",
            image.name
        );
        cluster.bed.host(host).sh(&command)
    };
    for [from, to] in [[1, 4], [4, 2], [2, 1], [1, 3], [3, 4]] {
        move_task(from, to)?.ok()?;
        assert_runs(cluster.bed.host(to), "relay", &image)?;
        delete(from)?;
    }
    cluster.ok("service scale relay=0")?;
    delete(4)?;
    cluster.ok("service scale --detach relay=1")?;
    cluster.bed.host(1).wait_sh(
        "the reason",
        TIMEOUT,
        "shoal why relay | grep 'no other node that is up has the image'",
    )?;
    cluster.ok("service rm relay").map(drop)
}

fn corrupt_copy_is_discarded_for_the_next_source(cluster: &Cluster) -> Result<()> {
    let registry = Registry::start(&cluster.bed, 5002, Access::Open)?;
    let image = push(cluster, &registry, "damaged")?;
    let excluded = "--constraint node.hostname!=h3 --constraint node.hostname!=h4";
    cluster.ok(&format!(
        "service create --name damaged --mode global {UPDATE} {excluded} {}",
        image.name
    ))?;
    drop(registry);
    // The first source is the oldest node.
    corrupt_pushed_layers(cluster.bed.host(1))?;
    cluster.ok("service update --constraint-rm node.hostname!=h4 damaged")?;
    assert_runs(cluster.bed.host(4), "damaged", &image)?;
    assert!(cluster.bed.host(1).log("shoal-manager")?.contains("is corrupt"));

    // The image is on other nodes, but belongs to another service.
    let digest = cluster
        .bed
        .host(2)
        .sh("docker inspect -f '{{.Config.Image}}' $(docker ps -q -f name=damaged)")?;
    add_operator(cluster, "eve", "--role deployer --stack eve")?;
    let stolen = run_as(
        cluster,
        "eve",
        &format!(
            "shoal service create --name eve_web --restart-condition none --no-resolve-image --constraint node.hostname==h3 {digest}"
        ),
    )?;
    assert_exit(&stolen, ROLLOUT_FAILED, &["another stack's image"]);
    assert!(!has_image(cluster.bed.host(3), &image.name));
    cluster.ok("service rm damaged eve_web").map(drop)
}

fn spare_is_pulled_if_its_only_source_is_corrupt(cluster: &Cluster) -> Result<()> {
    let registry = Registry::start(&cluster.bed, 5004, Access::Open)?;
    let image = push(cluster, &registry, "lone")?;
    cluster.ok("node update --label-add lone=yes h1")?;
    cluster.ok(&format!(
        "service create --name lone {UPDATE} --constraint node.labels.lone==yes {}",
        image.name
    ))?;
    corrupt_pushed_layers(cluster.bed.host(1))?;
    cluster.ok("node update --label-add lone=yes h3")?;
    wait_for_holders(cluster, &image.name, 2)?;
    // Only a copy has this tag.
    assert!(
        !cluster
            .bed
            .host(3)
            .sh(&format!("docker images {}", image.name))?
            .contains("shoal-sha256")
    );

    // An image that no registry has gets no spare, and the status notes that.
    cluster.bed.host(1).sh("docker tag shoal/idle:1 handmade:1")?;
    cluster.ok("node update --label-rm lone h3")?;
    cluster.ok("service update --image handmade:1 lone")?;
    cluster.ok("node update --label-add lone=yes h3")?;
    cluster.bed.host(1).wait_sh(
        "the note",
        TIMEOUT,
        "shoal cluster status | grep 'lone .* without a digest'",
    )?;
    cluster.ok("service rm lone").map(drop)
}

fn update_fetches_its_image_ahead_and_a_single_replica_gets_a_spare(cluster: &Cluster) -> Result<()> {
    let registry = Registry::start(&cluster.bed, 5003, Access::Open)?;
    let (old, new) = (push(cluster, &registry, "old")?, push(cluster, &registry, "new")?);
    cluster.ok(&format!(
        "service create --name ahead --replicas-max-per-node 1 {UPDATE} {}",
        old.name
    ))?;
    wait_for_holders(cluster, &old.name, 2)?;
    cluster.ok("service scale ahead=4")?;
    let before = cluster.wait_running("ahead", 4, TIMEOUT)?;
    cluster.ok(&format!(
        "service update --detach --update-delay 1h --image {} ahead",
        new.name
    ))?;
    wait_for_holders(cluster, &new.name, 4)?;
    let running = cluster.running("ahead");
    assert!(
        before.iter().filter(|task| running.contains(task)).count() >= 3,
        "{running:?}"
    );
    cluster.ok("service rm ahead").map(drop)
}

fn build_without_an_image_name_is_uploaded_once_and_pruned(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    host.sh("mkdir built && printf 'FROM shoal/idle:1\\nENV BUILT=1\\n' >built/Dockerfile")?;
    let deploy = "{placement: {constraints: [node.hostname != h1]}, update_config: {monitor: 1s}}";
    host.put(
        "/root/built/compose.yaml",
        format!("services:\n  web: {{build: ., deploy: {deploy}}}\n"),
    )?;
    add_operator(cluster, "bob", "--role deployer --stack built")?;
    let output = run_as(cluster, "bob", "cd built && shoal deploy --build")?;
    assert_exit(&output, 0, &[]);
    assert_eq!(
        output.text().matches("sending built-web:").count(),
        1,
        "{}",
        output.text()
    );
    let plan = run_as(cluster, "bob", "cd built && shoal deploy --build --dry-run")?;
    assert_exit(&plan, 0, &[]);
    assert!(
        !plan.text().contains("warning") && !plan.text().contains("→"),
        "{}",
        plan.text()
    );
    // The builder, the node of the upload and one more.
    wait_for_holders(cluster, "built-web", 3)?;
    let mut hosts = cluster.bed.hosts().iter();
    let lacking = hosts
        .find(|host| !has_image(host, "built-web"))
        .expect("there are four hosts");
    let job = format!(
        "shoal run --service built_web --constraint node.hostname=={} env",
        lacking.name()
    );
    let output = run_as(cluster, "bob", &job)?;
    assert_exit(&output, 0, &["BUILT=1"]);
    assert!(!output.text().contains("warning"), "{}", output.text());
    wait_for_holders(cluster, "built-web", 4)?;
    // A node keeps an upload for a day, unless a pruning round has found it in use.
    for host in cluster.bed.hosts() {
        let is_seen = r#"! grep -s 'built-web[^}]*"was_kept":false' /var/lib/shoal/agent/pulled-images.json"#;
        host.wait_sh("a pruning round", TIMEOUT, is_seen)?;
    }
    cluster.ok("stack rm built")?;
    // The machine that built the image keeps it.
    wait_for_holders(cluster, "built-web", 1)
}

fn production_takes_the_upload_that_staging_runs_on_another_node(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    host.sh("mkdir staged && printf 'FROM shoal/idle:1\\nENV STAGED=1\\n' >staged/Dockerfile")?;
    let deploy = "{placement: {constraints: ['node.hostname==${NODE}']}, update_config: {monitor: 1s}}";
    host.put(
        "/root/staged/compose.yaml",
        format!("services:\n  web: {{build: ., deploy: {deploy}}}\n"),
    )?;
    add_operator(cluster, "sam", "--role deployer --stack staging")?;
    let stage = || {
        run_as(
            cluster,
            "sam",
            "cd staged && NODE=h2 shoal deploy -p staging --build",
        )
    };
    assert_exit(&stage()?, 0, &[]);
    let release = |flags: &str| {
        let command = format!("cd /root/staged && NODE=h4 shoal deploy -p production {flags}");
        host.exec_with_timeout(TIMEOUT, &command)
    };
    assert_exit(&release("--images-from staging")?, 0, &[]);
    let tasks = cluster.wait_running("production_web", 1, TIMEOUT)?;
    assert!(has_image(cluster.bed.host(4), "staging-web"));
    assert_exit(&release("")?, 0, &["keeps the image staging-web:"]);
    assert_eq!(cluster.running("production_web"), tasks);
    assert_exit(&release("--build")?, 0, &[]);
    assert_eq!(cluster.running("production_web"), tasks);
    // The unchanged build has the tag that production now uses.
    assert_exit(&stage()?, 0, &[]);

    // An image that a stack has built itself keeps its name too.
    let direct = |flags: &str| {
        let command = format!("cd /root/staged && NODE=h4 shoal deploy -p direct {flags}");
        host.exec_with_timeout(TIMEOUT, &command)
    };
    assert_exit(&direct("--build")?, 0, &[]);
    let tasks = cluster.wait_running("direct_web", 1, TIMEOUT)?;
    assert_exit(
        &direct("--images-from staging")?,
        0,
        &["keeps the image direct-web:"],
    );
    assert_eq!(cluster.running("direct_web"), tasks);
    cluster.ok("stack rm staging production direct").map(drop)
}
