//! Tests of the messages about backups.

use super::*;

#[test]
fn failed_pruning_is_reported_and_hides_no_failed_backup() {
    let (mut watched, _) = Watched::with_database();
    watched.fail_backup();
    for (failed_run, expected) in [(0, "pruning data failed"), (1, "backup data failed")] {
        let mut series = BackupSeries::clone(watched.fixture.state.backup_series("data").unwrap());
        series.last_success.get_or_insert_default().prune_error = Some("access denied".to_owned());
        series.last_failure.get_or_insert_default().run = failed_run;
        watched.fixture.put(series);
        assert_eq!(watched.pass(60), [expected]);
    }
}

/// Stores a successful backup of `data`, with this number of protected ones.
fn back_up(watched: &mut Watched, protected: Option<u64>) {
    if watched.fixture.state.backup_series("data").is_none() {
        watched.fail_backup();
    }
    let mut series = BackupSeries::clone(watched.fixture.state.backup_series("data").unwrap());
    series.last_success.get_or_insert_default().ended_at = watched.fixture.now;
    series.protected = protected.map(|count| ProtectedBackups {
        count,
        ..ProtectedBackups::default()
    });
    watched.fixture.put(series);
}

#[test]
fn protected_backups_send_one_message() {
    let (mut watched, _) = Watched::with_database();
    back_up(&mut watched, Some(3));
    assert_eq!(watched.pass(60), ["retention data degraded"]);
    assert!(
        watched.outbox().queue[0].items[0]
            .reason
            .contains("shoal backup accept data")
    );
    for protected in [Some(3), None] {
        watched.fixture.now = watched.fixture.now + 86_400_000;
        watched.tracker = IncidentTracker::default();
        back_up(&mut watched, protected);
        assert_eq!(watched.pass(60), NOTHING);
    }
}

#[test]
fn message_about_a_dead_node_has_the_restore_command_and_the_age() {
    let (mut watched, node) = Watched::with_database();
    back_up(&mut watched, None);
    watched.pass(600);
    watched.fixture.mark_down(node);
    watched.settle();
    assert_eq!(watched.pass(60).len(), 1);
    let items = &watched.outbox().queue[0].items;
    let reason = &items
        .iter()
        .find(|item| item.subject.kind == "volume")
        .unwrap()
        .reason;
    assert!(reason.contains("its backup of 10 min ago"), "{reason}");
    assert!(
        reason.ends_with(": shoal backup restore data --node n2 --identity backup.key"),
        "{reason}"
    );
}
