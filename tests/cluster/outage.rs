//! What commands report while a node stays down.

use std::time::Duration;

use shoal_tests::bed::Result;
use shoal_tests::cluster::Cluster;

const SOON: Duration = Duration::from_secs(120);

const STACK: &str = "\
services:
  web:
    image: shoal/idle:1
    environment: [VERSION=$VERSION]
    deploy: {replicas: 2, update_config: {monitor: 0s}}
  each:
    image: shoal/idle:1
    environment: [VERSION=$VERSION]
    deploy: {mode: global, update_config: {monitor: 0s}}
  db:
    image: shoal/idle:1
    volumes: ['data:/data']
    deploy: {placement: {constraints: [node.hostname == h2]}, update_config: {monitor: 0s}}
volumes: {data: {}}
";

#[test]
fn tasks_on_a_dead_node_do_not_count_and_do_not_block_a_deploy() -> Result<()> {
    let cluster = Cluster::new(2, 1)?;
    let manager = cluster.bed.host(1);
    let deploy = |version| format!("VERSION={version} shoal stack deploy --resolve-image never shop 2>&1");
    manager.put("/root/compose.yaml", STACK)?;
    manager.sh(&deploy(1))?;
    cluster.bed.host(2).power_off()?;
    manager.wait_sh("h2 to be down", SOON, "shoal node ls | grep 'h2 .*down'")?;
    for replicas in ["shop_db .* 0/1", "shop_each .* 1/1", "shop_web .* 2/2"] {
        manager.wait_sh(replicas, SOON, &format!("shoal service ls | grep '{replicas}'"))?;
    }
    manager.sh("shoal cluster status | grep ' 3 tasks running'")?;

    let output = manager.sh(&deploy(2))?;
    assert!(
        output.contains("node h2 is down") && output.contains("shop_db: 0/1"),
        "{output}"
    );
    manager.sh("shoal service scale shop_web=1")?;
    assert_eq!(cluster.running("shop_web").len(), 1);
    Ok(())
}
