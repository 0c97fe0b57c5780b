//! Tells the live copy of a volume from the others, in messages and in the default of a backup.

use std::collections::BTreeMap;

use shoal_client::api::volume::VolumeRow;
use shoal_client::exit::usage_error;

/// Describes the rows in a message, such as `volume shop_data on node h1 (stale copy)`.
pub(in crate::command) fn describe(rows: &[&VolumeRow]) -> String {
    describe_among(rows, false)
}

/// `has_other_copies` is whether copies may exist that are not among the rows.
fn describe_among(rows: &[&VolumeRow], has_other_copies: bool) -> String {
    let describe = |row: &&VolumeRow| {
        let data = match (row.host_path(), row.anonymous_mount()) {
            (Some(path), _) => path.to_owned(),
            (None, Some(mount)) => format!("volume {} ({mount})", row.short_name()),
            (None, None) => format!("volume {}", row.short_name()),
        };
        let role = role(row, rows, has_other_copies).map(|role| format!(" ({role})"));
        format!("{data} on node {}{}", node(row), role.unwrap_or_default())
    };
    Vec::from_iter(rows.iter().map(describe)).join(", ")
}

/// An only copy has no role, unless it is superseded.
fn role(row: &VolumeRow, rows: &[&VolumeRow], has_other_copies: bool) -> Option<&'static str> {
    let is_one_of_several =
        has_other_copies || rows.iter().filter(|other| other.name == row.name).count() > 1;
    row.superseded_as()
        .or((row.is_live() && is_one_of_several).then_some("live copy"))
}

/// A node that has left the cluster has only its id.
fn node(row: &VolumeRow) -> &str {
    if row.node.is_empty() {
        &row.node_id
    } else {
        &row.node
    }
}

/// Returns the effect of removing the rows, for a confirmation. `is_node_chosen` is whether they were selected by node.
pub(in crate::command) fn removal_consequence<'r>(
    rows: impl IntoIterator<Item = &'r VolumeRow>,
    is_node_chosen: bool,
) -> String {
    let (paths, volumes): (Vec<_>, Vec<_>) = rows.into_iter().partition(|row| row.host_path().is_some());
    let mut effects = Vec::new();
    if !volumes.is_empty() {
        effects.push(format!(
            "the data in these volumes will be permanently deleted: {}",
            describe_among(&volumes, is_node_chosen)
        ));
    }
    if !paths.is_empty() {
        effects.push(format!(
            "these host paths keep their files, but their services may then start on other nodes: {}",
            describe(&paths)
        ));
    }
    effects.join("; ")
}

/// Returns the commands that remove the rows, each on a new, indented line. Only copies of one role share a command.
pub(in crate::command) fn removal_commands(rows: &[&VolumeRow]) -> String {
    let mut names = BTreeMap::<_, Vec<&str>>::new();
    for row in rows {
        names
            .entry((role(row, rows, false), node(row)))
            .or_default()
            .push(row.short_name());
    }
    let lines = names.into_iter().map(|((role, node), names)| {
        let command = shell_words::join(["shoal", "volume", "rm", "--node", node].into_iter().chain(names));
        let comment = role.map(|role| format!("    # {role}")).unwrap_or_default();
        format!("\n  {}{comment}", shoal_text::escape::line(&command))
    });
    lines.collect()
}

/// Returns the copy to back up if no node is given: the only live one among several. `None` leaves it to the manager.
///
/// Fails if only superseded copies are within reach, because a script would go on saving old data.
pub(super) fn default_source<'r>(copies: &[&'r VolumeRow]) -> anyhow::Result<Option<&'r VolumeRow>> {
    let on_members = Vec::from_iter(copies.iter().copied().filter(|row| !row.node.is_empty()));
    if !on_members.is_empty() && on_members.iter().all(|row| row.superseded_as().is_some()) {
        return Err(usage_error(format!(
            "no node has the live copy; to back up other data, select it with --node: {}",
            describe(&on_members)
        )));
    }
    let mut live = on_members.iter().copied().filter(|row| row.is_live());
    Ok(live
        .next()
        .filter(|_| live.next().is_none() && on_members.len() > 1))
}
