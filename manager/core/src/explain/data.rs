//! Suggests fixes for a task that a host path or an anonymous volume ties to its node.

use shoal_proto::id::NodeId;
use shoal_proto::object::service::Service;
use shoal_proto::object::volume::host_path_in;

use super::copies::volume_fix;
use super::{ExplainContext, Fix};
use crate::ops::volume_move::{services, suggest_destination};
use crate::scheduler::data::{TaskData, named_volumes};
use crate::text;

/// Returns the marks that would free the tasks from their node, as `PATH=SCOPE`. None can if they have a named volume.
fn freeing_marks(data: TaskData<'_>) -> Vec<String> {
    if named_volumes(data.template).next().is_some() {
        return Vec::new();
    }
    let anonymous = data
        .anonymous_volumes()
        .filter_map(|volume| volume.origin.as_ref());
    let paths = data
        .binds()
        .filter(|(_, path)| data.host_paths().any(|volume| data.is_tied_by(path, volume)));
    let mut marks: Vec<String> = (anonymous.map(|origin| format!("{}=scratch", origin.path)))
        .chain(paths.map(|(mount, _)| format!("{}=per-node", mount.destination)))
        .collect();
    marks.dedup();
    marks
}

/// Returns the way to let the tasks fail over, for a report of the services that depend on one node.
pub(crate) fn mark_advice(data: TaskData<'_>) -> Option<String> {
    let marks = freeing_marks(data);
    let marks = marks.join(", ").replace('=', ": ");
    (!marks.is_empty())
        .then(|| format!("if it can start without those files, set x-shoal.data to {{{marks}}}"))
}

/// Suggests the marks with which the service starts elsewhere, without its files.
pub(super) fn mark_fix(service: &Service, data: TaskData<'_>) -> Option<Fix> {
    let marks = freeing_marks(data);
    let flags: String = marks
        .iter()
        .map(|mark| format!(" --data-add {}", text::shell_quote(mark)))
        .collect();
    let description = format!(
        "if those files are only a cache or a log, let {} start without them",
        service.name
    );
    (!marks.is_empty()).then(|| {
        volume_fix(
            description,
            vec![format!("shoal service update{flags} {}", service.name)],
        )
    })
}

/// Returns the commands that declare that the files of the host paths `names` have left the node `from`.
pub(super) fn use_commands(
    ctx: &ExplainContext<'_>,
    service: &Service,
    from: NodeId,
    names: &[String],
) -> Vec<String> {
    if names.is_empty() {
        return Vec::new();
    }
    let (to, mut commands) = suggest_destination(ctx.state, from, &[service]);
    let from = text::node_for_command(ctx.state, from);
    commands.push(format!(
        "shoal volume use --node {to} --from {from} {}",
        names.join(" ")
    ));
    commands
}

/// Suggests the steps that take the data `names`, with a host path among them, from the node `from`, which is up.
pub(super) fn copy_fix(ctx: &ExplainContext<'_>, service: &Service, from: NodeId, names: &[String]) -> Fix {
    let state = ctx.state;
    let (paths, volumes): (Vec<String>, Vec<String>) = names
        .iter()
        .cloned()
        .partition(|name| host_path_in(name).is_some());
    let records = state
        .volumes_on_node(from)
        .filter(|volume| names.contains(&text::shell_quote(&volume.name)));
    let mut users: Vec<(&str, u64)> = records
        .flat_map(|volume| services(state, volume))
        .filter_map(|(user, _)| Some((user.name.as_str(), user.settings.mode.scale()?)))
        .collect();
    users.sort_unstable();
    users.dedup();
    let scale = |factor: u64| {
        let counts: String = users
            .iter()
            .map(|(name, count)| format!(" {name}={}", count * factor))
            .collect();
        format!("shoal service scale{counts}")
    };
    let (to, _) = suggest_destination(state, from, &[service]);
    let mut commands = vec![scale(0)];
    commands.extend(use_commands(ctx, service, from, &paths));
    if !volumes.is_empty() {
        let from = text::node_for_command(state, from);
        commands.push(format!(
            "shoal volume move --from {from} --to {to} {}",
            volumes.join(" ")
        ));
    }
    commands.push(scale(1));
    let description = format!(
        "move to node {to}: after the first command, copy {} there yourself",
        list_paths(&paths)
    );
    volume_fix(description, commands)
}

/// Lists the host paths in the quoted names of their records.
pub(super) fn list_paths(names: &[String]) -> String {
    let paths = names
        .iter()
        .filter_map(|name| host_path_in(name.trim_matches('\'')));
    text::list(&paths.map(str::to_owned).collect::<Vec<_>>())
}
