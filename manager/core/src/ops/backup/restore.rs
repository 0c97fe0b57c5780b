//! Composes the commands that bring lost volumes back from their backups, for `shoal why` and for notifications.

use shoal_proto::id::NodeId;
use shoal_proto::object::backup::SeriesSubject;
use shoal_proto::object::service::Service;
use shoal_proto::object::update::RolloutState;
use shoal_proto::object::volume::CopyProblem;
use shoal_proto::spec::backup::BackupMethod;
use shoal_proto::time::Timestamp;

use super::load::DumpLoad;
use crate::ops::volume_copy::{empty_start_commands, idle_copies};
use crate::ops::volume_move::{best_destination, suggest_destination};
use crate::state::State;
use crate::state::predicates::{is_lost, rollout_state};
use crate::text;

/// Volumes of one service whose node is down or removed, or no longer has them.
#[derive(Debug, Clone, Copy)]
pub struct LostVolumes<'a> {
    pub service: &'a Service,
    pub node: NodeId,
    /// Quoted for the shell.
    pub names: &'a [String],
}

#[derive(Debug)]
pub struct RestoreOption {
    pub description: String,
    pub commands: Vec<String>,
}

/// Returns the way to restore the latest backups. If these may be empty, the backups from before the change come first.
pub fn options(state: &State, now: Timestamp, lost: &LostVolumes<'_>) -> Vec<RestoreOption> {
    let (mut earlier, mut latest) = (Vec::new(), Vec::new());
    for name in lost.names {
        let candidates = BucketBackup::candidates(state, now, name).unwrap_or_default();
        earlier.extend(candidates.first().cloned());
        latest.extend(candidates.last().cloned());
    }
    let mut choices = vec![earlier, latest];
    choices.dedup();
    choices
        .iter()
        .map(|backups| lost.restore_from(state, backups))
        .collect()
}

/// An unused copy on the node that takes over, which a restore must replace.
struct Occupant<'a> {
    name: &'a str,
    node: String,
    may_be_newest: bool,
}

impl Occupant<'_> {
    /// Returns one line, so that a copy that may have the latest writes is deleted only once it is saved.
    fn removal(&self) -> String {
        let Self { name, node, .. } = self;
        let remove = format!("shoal volume rm --force --node {node} {name}");
        if self.may_be_newest {
            format!("shoal volume backup --node {node} -o {name}.{node}.tar.gz {name} && {remove}")
        } else {
            remove
        }
    }
}

impl LostVolumes<'_> {
    fn is_node_up(&self, state: &State) -> bool {
        state.node(self.node).is_some_and(|node| !is_lost(node))
    }

    /// Returns whether the node is up and has other data under these names.
    fn is_occupied(&self, state: &State) -> bool {
        let mut volumes = state
            .volumes_on_node(self.node)
            .filter(|volume| self.names.contains(&volume.name));
        self.is_node_up(state)
            && volumes.any(|volume| {
                volume
                    .problem()
                    .is_some_and(|problem| problem != CopyProblem::Missing)
            })
    }

    /// Returns the commands that give the volumes up, so that the service starts with empty ones.
    pub fn discard_commands(&self, state: &State) -> Vec<String> {
        let (node, names) = (text::node_for_command(state, self.node), self.names.join(" "));
        if self.is_node_up(state) {
            let empty = if self.is_occupied(state) { "" } else { " --empty" };
            return vec![format!("shoal volume use{empty} --node {node} {names}")];
        }
        // The volumes of a down node cannot be removed, so remove the node first. It then has no name, which is why
        // `volume rm` uses its id.
        let mut commands = Vec::from_iter(
            state
                .node(self.node)
                .map(|_| format!("shoal node rm --force {node}")),
        );
        commands.extend(
            self.names
                .iter()
                .filter_map(|name| Some(self.occupant(state, name)?.removal())),
        );
        commands.extend(empty_start_commands(state, self.service, self.node, self.names));
        commands
    }

    /// Returns the unused copy that is in the way on the node that takes over, as after a move or a trial restore.
    fn occupant<'n>(&self, state: &State, name: &'n str) -> Option<Occupant<'n>> {
        let to = best_destination(state, self.node, &[self.service])
            .filter(|_| !self.is_node_up(state))?
            .id;
        let mut others = state
            .volumes_named(name)
            .flat_map(|volume| volume.copy_record().others);
        let may_be_newest = others.any(|other| {
            other.node == to && (other.is_newer || other.mark.is_none_or(|mark| !mark.is_superseded))
        });
        idle_copies(state, name).contains_key(&to).then(|| Occupant {
            name,
            node: text::node_for_command(state, to),
            may_be_newest,
        })
    }

    /// Returns the clauses that name the copies which the commands delete.
    pub fn describe_occupants(&self, state: &State) -> String {
        let mut clauses = String::new();
        for Occupant {
            name,
            node,
            may_be_newest,
        } in self.names.iter().filter_map(|name| self.occupant(state, name))
        {
            let saved = if may_be_newest {
                " after saving it to a file"
            } else {
                ""
            };
            clauses += &format!(", replacing the unused copy of {name} on node {node}{saved}");
        }
        clauses
    }

    fn describe_load(&self, state: &State) -> String {
        let removed = state.node(self.node).filter(|node| is_lost(node));
        let removal = removed.map(|node| format!("remove node {}, ", node.name()));
        format!(
            ": save the dump unencrypted, {}start {} with an empty volume, and load the dump; delete the file afterwards",
            removal.unwrap_or_default(),
            self.service.name
        )
    }

    fn describe(&self, backups: &[BucketBackup<'_>]) -> String {
        if backups.is_empty() {
            let volumes = text::volumes(self.names);
            return format!(
                "restore {volumes} from a backup, or from an old copy if `shoal volume ls` shows one"
            );
        }
        let sources: Vec<_> = backups
            .iter()
            .map(|backup| format!("volume {} from {}", backup.volume, backup.source))
            .collect();
        format!("restore {}", sources.join(", and "))
    }

    fn restore_from(&self, state: &State, backups: &[BucketBackup<'_>]) -> RestoreOption {
        let (target, unpin_commands) = if self.is_node_up(state) {
            let replace = if self.is_occupied(state) { " --replace" } else { "" };
            (text::node_for_command(state, self.node) + replace, Vec::new())
        } else {
            suggest_destination(state, self.node, &[self.service])
        };
        let mut description = self.describe(backups) + &self.describe_occupants(state);
        let (mut commands, mut loads, mut has_placeholders) = (Vec::new(), Vec::new(), false);
        for name in self.names {
            let backup = backups.iter().find(|backup| backup.volume == name);
            let mut target = target.clone();
            let has_files = backup.is_none_or(|backup| !backup.is_output);
            match self.occupant(state, name).filter(|_| has_files) {
                Some(occupant) if occupant.may_be_newest => commands.push(occupant.removal()),
                Some(_) => target += " --replace",
                None => {}
            }
            let Some(backup) = backup else {
                commands.push(format!("shoal volume restore --node {target} {name} FILE"));
                continue;
            };
            let id = backup.id.map(|id| format!(" --id {id}")).unwrap_or_default();
            if !backup.is_output {
                commands.push(format!(
                    "shoal backup restore {name}{id} --node {target} --identity backup.key"
                ));
                continue;
            }
            let owner = state.service_backing_up(name);
            let database = owner.map_or(self.service, |owner| owner);
            let dump = DumpLoad::new(&database.name, dump_command(state, name), &format!("{name}.dump"));
            commands.push(format!(
                "shoal backup download {name}{id} --identity backup.key -o {name}.dump"
            ));
            commands.extend(dump.check);
            // The outdated task may start first, and the update would stop it in the middle of the load.
            if awaits_update(state, database) {
                loads.push(format!("shoal service wait {}", database.name));
            }
            loads.extend([dump.wait, dump.load]);
            loads.extend(owner.map(|_| format!("shoal backup run {name}")));
            // After a choice between two backups, the operator should see the data before the other one expires.
            loads.extend(
                owner
                    .filter(|_| id.is_empty())
                    .map(|_| format!("shoal backup accept {name}")),
            );
            has_placeholders |= dump.has_placeholders;
        }
        if loads.is_empty() {
            commands.extend(unpin_commands);
            return RestoreOption {
                description,
                commands,
            };
        }
        description += &self.describe_load(state);
        if has_placeholders {
            description += "; first set the shell variables READY_COMMAND, which succeeds once the database is up, and \
                            LOAD_COMMAND, which reads the dump and fails on an error";
            commands.insert(0, ": \"${READY_COMMAND:?}\" \"${LOAD_COMMAND:?}\"".to_owned());
        }
        // A shell runs pasted lines even after one has failed, and would discard the volume without a dump.
        let line = [commands, self.discard_commands(state), loads]
            .concat()
            .join(" && ");
        RestoreOption {
            description,
            commands: vec![line],
        }
    }
}

/// Returns whether the service has a task that an update is going to replace.
fn awaits_update(state: &State, service: &Service) -> bool {
    let mut tasks = state.tasks_of_service(service.id);
    rollout_state(service) != RolloutState::Paused
        && tasks.any(|task| task.plan.desired.wants_to_run() && task.plan.revision != service.revision)
}

/// Returns the command of a volume's backups, which is empty for another method.
fn dump_command<'s>(state: &'s State, volume: &str) -> &'s [String] {
    let policy = state.backup_policy(&SeriesSubject::Volume(volume.to_owned()));
    match policy.and_then(|policy| policy.method) {
        Some(BackupMethod::Command(command)) => command,
        _ => &[],
    }
}

#[derive(Clone, PartialEq, Eq)]
struct BucketBackup<'a> {
    volume: &'a str,
    /// `None` for the default backup.
    id: Option<&'a str>,
    is_output: bool,
    source: String,
}

impl<'a> BucketBackup<'a> {
    /// Returns the latest backup of a volume, preceded by its rival if it has one.
    fn candidates(state: &'a State, now: Timestamp, volume: &'a str) -> Option<Vec<Self>> {
        let series = state.backup_series(volume)?;
        let restore = state.cluster().and_then(|cluster| cluster.restore);
        // The bucket may have backups that are newer than a restored state.
        let last = series
            .last_success
            .as_ref()
            .filter(|last| restore.is_none_or(|restore| restore.restored_at < last.ended_at));
        let Some(last) = last else {
            return restore.map(|_| {
                vec![Self {
                    volume,
                    id: None,
                    is_output: !dump_command(state, volume).is_empty(),
                    source: format!("the latest backup in `shoal backup ls {volume}`"),
                }]
            });
        };
        let source =
            |at, target: &str| format!("its backup of {} ago in target {target}", text::since(now, at));
        let mut latest = Self {
            volume,
            id: None,
            is_output: last.is_output,
            source: source(last.ended_at, &last.target),
        };
        let rival = series
            .protected
            .as_ref()
            .and_then(|protected| Some((protected, protected.rival.as_ref()?)));
        let Some((protected, rival)) = rival else {
            return Some(vec![latest]);
        };
        latest.id = last.id();
        latest.source += &format!(", taken after {}", protected.cause);
        let earlier = Self {
            volume,
            id: Some(&rival.id),
            is_output: rival.is_output,
            source: format!(
                "{}, taken before {}",
                source(rival.created_at, &protected.target),
                protected.cause
            ),
        };
        Some(vec![earlier, latest])
    }
}
