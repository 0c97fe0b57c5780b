//! Tests of a deployer's rights over backups.

use shoal_proto::object::stack::StackSpec;

use super::{TwoStacks, web};
use crate::fixture::volume_mount;
use crate::ops::backup::tests::{hourly, offsite};
use crate::state::{ObjectKey, Transaction};

#[test]
fn backup_needs_a_grant_for_its_target() {
    let mut stacks = TwoStacks::new();
    let add_backup = |spec: &mut StackSpec| {
        web(spec).container.mounts.push(volume_mount("shop_files"));
        spec.services[0].settings.backups.push(hourly("shop_files"));
    };
    assert!(
        stacks
            .check(add_backup)
            .unwrap_err()
            .reason
            .contains("--allow backup-target:offsite")
    );
    stacks
        .deployer
        .rights
        .grants
        .insert("backup-target:offsite".parse().unwrap());
    stacks.check(add_backup).unwrap();
    stacks.deploy_as_admin(add_backup);
    let permissions = stacks.permissions();
    permissions.check_backup("shop_files", "offsite").unwrap();
    assert!(permissions.check_backup("shop_files", "other").is_err());
    assert!(permissions.check_backup("cluster/offsite", "offsite").is_err());
}

#[test]
fn no_grant_gives_access_to_the_credentials_of_a_target() {
    let mut stacks = TwoStacks::new();
    stacks.deployer.rights.grants.insert("secret:*".parse().unwrap());
    let mut transaction = Transaction::new();
    transaction.put(offsite("shop_key"));
    stacks.fixture.apply(transaction);
    let (state, permissions) = (&stacks.fixture.state, stacks.permissions());
    let secret = ObjectKey::Secret(state.secret_named("shop_key").unwrap().id);
    for checked in [
        permissions.check_managed(&secret),
        permissions.check_service(state.service_named("shop_web").unwrap()),
    ] {
        assert!(
            checked
                .unwrap_err()
                .reason
                .contains("credentials of backup target offsite")
        );
    }
}
