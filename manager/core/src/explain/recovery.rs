//! Suggests fixes for a task that is tied to one node: its node is down, or its volumes are on a node that is
//! down, removed, drained or excluded by the task's constraints.

use shoal_proto::id::NodeId;
use shoal_proto::object::service::Service;
use shoal_proto::object::task::Task;
use shoal_proto::spec::backup::BackupMethod;

use super::remedy::SuggestedChange;
use super::{ExplainContext, Explanation, Fix};
use crate::ops::volume_move::{destinations, suggest_destination, unpin_command};
use crate::orchestrator::context::ServiceContext;
use crate::scheduler::volumes;
use crate::state::predicates::{is_drained, is_global, is_lost, lost_since};
use crate::text;

impl Explanation {
    /// Adds the fixes for a task's node and volumes, and returns whether there are any. Bringing a lost node
    /// back comes first, because it loses no data.
    pub(super) fn add_recovery(&mut self, ctx: &ExplainContext<'_>, task: &Task) -> bool {
        let state = ctx.state;
        let service = state.service(task.plan.service);
        let Some(service) = service.filter(|_| task.plan.desired.wants_to_run()) else {
            return false;
        };
        let Some((data_node, names)) = local_volumes(ctx, task) else {
            // Without local volumes, the only fix is to bring a lost node back.
            let lost_node = task.plan.node.filter(|_| lost_since(state, task).is_some());
            if let Some(node) = lost_node {
                self.suggest_return(ctx, node, "");
            }
            return lost_node.is_some();
        };
        let fixes = match state.node(data_node) {
            Some(node) if is_lost(node) => {
                let mut outcome = format!("; {} then runs again with its data", service.name);
                if ServiceContext::new(state, service)
                    .is_some_and(|scope| !scope.is_paused() && !scope.is_up_to_date(task))
                {
                    outcome += &format!(
                        ", and is updated to service revision {}",
                        ctx.revision_number(service.revision)
                    );
                }
                self.suggest_return(ctx, data_node, &outcome);
                lost_volume_fixes(ctx, service, data_node, &names)
            }
            // The node is up, but the service's constraints exclude it.
            Some(node) if unpin_command(state, service, node).is_some() => {
                Vec::from_iter(move_fix(ctx, service, data_node, &names))
            }
            // The volumes of a global service, and those with a template in their name, cannot be moved.
            Some(node) if is_drained(node) && !is_global(service) && !names.concat().contains("{{") => {
                let (_, commands) = move_commands(ctx, service, data_node, &names);
                let description = format!("move {} to another node", text::volumes(&names));
                vec![volume_fix(description, commands)]
            }
            Some(_) => Vec::new(),
            // The node was removed from the cluster.
            None => lost_volume_fixes(ctx, service, data_node, &names),
        };
        self.fixes.extend_from_slice(&fixes);
        !fixes.is_empty()
    }

    /// Makes the recovery of a node the first fix, with `outcome` appended to its description. If placement
    /// also needs other changes on that node, the existing fixes already include the recovery and are kept
    /// instead.
    fn suggest_return(&mut self, ctx: &ExplainContext<'_>, node: NodeId, outcome: &str) {
        let recover = SuggestedChange::RecoverNode(node);
        let mut fix = Fix::from_node_change(ctx, recover.clone());
        self.fixes.retain(|other| *other != fix);
        if !self.fixes.iter().any(|other| other.changes.contains(&recover)) {
            fix.description += outcome;
            self.fixes.insert(0, fix);
        }
    }
}

/// Returns the node that holds a task's local volumes, and their names quoted for the shell.
fn local_volumes(ctx: &ExplainContext<'_>, task: &Task) -> Option<(NodeId, Vec<String>)> {
    let slot = ctx.state.slot(task.plan.service, task.plan.slot)?;
    let template = ctx.state.template_of(task)?;
    let data_node = volumes::volume_node_of(ctx.state, slot, template)?;
    let names: Vec<String> = volumes::node_bound(template).map(text::shell_quote).collect();
    (!names.is_empty()).then_some((data_node, names))
}

const fn volume_fix(description: String, commands: Vec<String>) -> Fix {
    Fix {
        changes: Vec::new(),
        description,
        commands,
    }
}

/// Returns the commands that move volumes from `data_node`, and whether they must first remove constraints.
fn move_commands(
    ctx: &ExplainContext<'_>,
    service: &Service,
    data_node: NodeId,
    names: &[String],
) -> (bool, Vec<String>) {
    let (target, mut commands) = suggest_destination(ctx.state, data_node, &[service]);
    let removes_constraints = !commands.is_empty();
    let from = text::node_for_command(ctx.state, data_node);
    commands.push(format!(
        "shoal volume move --from {from} --to {target} {}",
        names.join(" ")
    ));
    (removes_constraints, commands)
}

/// Suggests moving volumes from `data_node`, if another node satisfies the service's constraints.
fn move_fix(ctx: &ExplainContext<'_>, service: &Service, data_node: NodeId, names: &[String]) -> Option<Fix> {
    let (removes_constraints, commands) = move_commands(ctx, service, data_node, names);
    let description = format!(
        "move {} to a node that satisfies the constraints",
        text::volumes(names)
    );
    let has_destination = destinations(ctx.state, data_node).next().is_some();
    (has_destination && !removes_constraints).then(|| volume_fix(description, commands))
}

/// Suggests restoring or discarding the volumes on a node that is down or removed.
fn lost_volume_fixes(
    ctx: &ExplainContext<'_>,
    service: &Service,
    data_node: NodeId,
    names: &[String],
) -> Vec<Fix> {
    let (target, unpin_commands) = suggest_destination(ctx.state, data_node, &[service]);
    let (node, volumes) = (ctx.node_name(data_node), text::volumes(names));
    let backups: Vec<_> = names
        .iter()
        .filter_map(|name| BucketBackup::find(ctx, name))
        .collect();
    let mut restore = if backups.is_empty() {
        format!("restore {volumes} from a backup, or from an old copy if `shoal volume ls` shows one")
    } else {
        let sources: Vec<_> = backups.iter().map(|backup| backup.description.clone()).collect();
        format!("restore {}", sources.join(", and "))
    };
    let mut discard = format!(
        "discard {volumes} and start {} with an empty volume on another node",
        service.name
    );
    let mut discard_commands = vec![format!(
        "shoal volume rm --force --node {data_node} {}",
        names.join(" ")
    )];
    if ctx.state.node(data_node).is_some() {
        restore = format!("if node {node} does not return, {restore}");
        // The volumes of a down node cannot be removed, so remove the node first. It then has no name, which
        // is why `volume rm` uses its id.
        discard = format!("remove node {node} (ID {data_node}), {discard}");
        let argument = text::node_for_command(ctx.state, data_node);
        discard_commands.insert(0, format!("shoal node rm --force {argument}"));
    }
    let dumps: Vec<&str> = backups
        .iter()
        .filter(|backup| backup.is_output)
        .map(|backup| backup.volume)
        .collect();
    let mut commands: Vec<String> = names
        .iter()
        .map(|name| match backups.iter().find(|backup| backup.volume == name) {
            Some(backup) if backup.is_output => {
                format!("shoal backup download {name} --identity backup.key -o {name}.dump")
            }
            Some(_) => format!("shoal backup restore {name} --node {target} --identity backup.key"),
            None => format!("shoal volume restore --node {target} {name} FILE"),
        })
        .collect();
    if !dumps.is_empty() {
        restore += &format!(
            ": start {} with an empty volume, and load the dump with a LOAD_COMMAND such as psql",
            service.name
        );
        commands.extend_from_slice(&discard_commands);
    }
    commands.extend_from_slice(&unpin_commands);
    for name in dumps {
        let owner = ctx
            .state
            .service_backing_up(name)
            .map_or(&service.name, |owner| &owner.name);
        commands.push(format!("shoal exec -i {owner} LOAD_COMMAND < {name}.dump"));
        commands.push(format!("shoal backup run {name}"));
    }
    vec![
        volume_fix(restore, commands),
        volume_fix(discard, [discard_commands, unpin_commands].concat()),
    ]
}

/// The latest backup of a volume in a bucket.
struct BucketBackup<'a> {
    volume: &'a str,
    is_output: bool,
    description: String,
}

impl<'a> BucketBackup<'a> {
    fn find(ctx: &ExplainContext<'_>, volume: &'a str) -> Option<Self> {
        let series = ctx.state.backup_series(volume)?;
        let restore = ctx.state.cluster().and_then(|cluster| cluster.restore);
        let (is_output, source) = match &series.last_success {
            Some(last) if restore.is_none_or(|restore| restore.restored_at < last.ended_at) => {
                let age = text::since(ctx.now, last.ended_at);
                (
                    last.is_output,
                    format!("its backup of {age} ago in target {}", last.target),
                )
            }
            // The bucket may have backups that are newer than a restored state.
            _ => {
                let policy = restore.and(ctx.state.backup_policy(&series.subject))?;
                (
                    matches!(policy.method, Some(BackupMethod::Command(_))),
                    format!("the latest backup in `shoal backup ls {volume}`"),
                )
            }
        };
        Some(Self {
            volume,
            is_output,
            description: format!("volume {volume} from {source}"),
        })
    }
}
