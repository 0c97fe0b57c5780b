//! Stands in for the I/O of the manager's handlers, and records in the model what each command permits.

use shoal_core::controllers::backup::run;
use shoal_core::controllers::housekeeping::delete_node;
use shoal_core::ops::backup::request;
use shoal_core::ops::service::revise;
use shoal_core::ops::service::rollout_action::apply_rollout_action;
use shoal_core::ops::service::stop::RunState;
use shoal_core::ops::stack::deploy::{DeployRequest, Prune, deploy};
use shoal_core::ops::stack::{RequestMode, StackCaller, remove, stop};
use shoal_core::ops::volume_copy::{self, Choice};
use shoal_core::ops::volume_move;
use shoal_core::state::predicates::is_lost;
use shoal_core::state::{Change, Proposal, Transaction};
use shoal_proto::object::Cause;
use shoal_proto::object::cluster::{Cluster, Recovery, Restore};
use shoal_proto::object::node::{NodeState, NodeStatus};
use shoal_proto::object::service::{SchedulingMode, ServiceSettings, ServiceSpec, TaskTemplate};
use shoal_proto::object::stack::{Stack, StackSpec};
use shoal_proto::object::update::RolloutAction;
use shoal_proto::object::volume::FoundCopy;
use shoal_proto::spec::backup::{DEFAULT_TIMEOUT_MS, VolumeBackup};

use super::lease::LEASE_MS;
use super::model::Journal;
use super::site::{Reply, SERVICE, STACK, Site, TARGET, VOLUME, refuse_if};
use super::storage::data_mount;
use super::story::{HOSTS, Place};
use crate::guarantees::exceptions::DataException;
use crate::managers::{Origin, PendingProposal};
use crate::services::IMAGES;

const OPERATOR: &str = "op";

const fn caller(cause: &Cause) -> StackCaller<'_> {
    StackCaller {
        writer: OPERATOR,
        cause,
        mode: RequestMode::Apply,
    }
}

impl Site<'_> {
    pub(super) fn stack(&self) -> Reply<Stack> {
        let stack = self.state().stacks().find(|stack| stack.removed_at.is_none());
        Ok(Stack::clone(stack.ok_or("there is no stack")?))
    }

    /// Returns a new version of the stack.
    fn stack_spec(&self) -> StackSpec {
        let mut template = TaskTemplate::default();
        template.container.image = IMAGES[0].to_owned();
        template
            .container
            .labels
            .insert("version".to_owned(), self.world.now.to_string());
        template.container.mounts.extend(data_mount(self.story.place));
        let backup = VolumeBackup {
            volume: VOLUME.to_owned(),
            target: TARGET.to_owned(),
            schedule: None,
            keep: self.story.keep,
            method: self.story.method.clone(),
            timeout_ms: DEFAULT_TIMEOUT_MS,
        };
        let settings = ServiceSettings {
            mode: SchedulingMode::Replicated { replicas: 1 },
            backups: Vec::from_iter((self.story.place == Place::NamedVolume).then_some(backup)),
            lease_ms: if self.story.has_lease { LEASE_MS } else { 0 },
            ..ServiceSettings::default()
        };
        StackSpec {
            name: STACK.to_owned(),
            services: vec![ServiceSpec {
                name: SERVICE.to_owned(),
                settings,
                template,
            }],
            ..StackSpec::default()
        }
    }

    /// Waits until the managers have marked the unreachable hosts as down.
    pub(super) fn await_detection(&mut self) {
        self.run_until(|site| {
            site.state()
                .nodes()
                .all(|node| site.is_up(site.host_of(node.id)) != is_lost(node))
        });
    }

    pub(super) fn deploy(&mut self) -> Reply {
        self.await_detection();
        let (spec, seen, cause) = (self.stack_spec(), self.sightings(|_| true), Cause::default());
        let mut found = volume_copy::candidates(VOLUME, &seen);
        let is_unrecorded = self.state().volumes_named(VOLUME).next().is_none();
        found.retain(|_| is_unrecorded);
        refuse_if(found.len() > 1, "the volume exists on several nodes")?;
        self.request(|plan| {
            let request = DeployRequest {
                spec: &spec,
                prune: Prune::Nothing,
                caller: caller(&cause),
                commit: None,
            };
            let mut transaction = deploy(plan, &request)?.transaction;
            for node in found {
                transaction.put(volume_copy::adopted(plan, VOLUME, node, &seen));
            }
            for volume in volume_copy::unused(plan.state, &spec.services[0].template) {
                if let Some(fresh) = volume_copy::reclaim(plan, &volume, &seen) {
                    transaction.put(fresh);
                }
            }
            request::admit(plan.state, &mut transaction)?;
            Ok(transaction)
        })?;
        // Neither the recovered state nor a reachable host has a trace of the live copy.
        let is_forgotten = !std::mem::replace(&mut self.model.is_deployed, true);
        if self.was_recovered && is_forgotten && self.reachable_live_host().is_none() {
            self.model.permit_unrefuted(self.disks(), DataException::NoTrace);
            self.model.permit_fresh_start(DataException::NoTrace);
        }
        // The stack and its volume were both removed.
        let is_new = !std::mem::replace(&mut self.model.has_stack, true);
        if is_new && self.model.live_host().is_none() {
            self.model.permit_fresh_start(DataException::Removed);
        }
        Ok(())
    }

    pub(super) fn remove_stack(&mut self) -> Reply {
        let stack = self.stack()?;
        self.request(|plan| remove::remove(plan, &stack, OPERATOR))?;
        self.model.has_stack = false;
        Ok(())
    }

    pub(super) fn set_run_state(&mut self, run_state: RunState) -> Reply {
        let (stack, cause) = (self.stack()?, Cause::default());
        self.request(|plan| {
            Ok(stop::set_run_state(plan, (&stack, &[]), run_state, caller(&cause))?.transaction)
        })
    }

    /// Scales the database, and waits for a stop like the command.
    pub(super) fn scale(&mut self, replicas: u64) -> Reply {
        let id = self
            .state()
            .service_named(SERVICE)
            .ok_or("there is no service")?
            .id;
        self.request(|plan| Ok(revise::scale(&mut plan.revise_as(OPERATOR), id, replicas)?.transaction))?;
        let is_idle = |site: &Self| !(0..HOSTS).any(|host| site.is_up(host) && site.is_running(host));
        refuse_if(
            replicas == 0 && !self.run_until(is_idle),
            "the service does not stop",
        )
    }

    /// Switches the unreachable hosts off, as the advice demands, and then declares that their writers have ended.
    pub(super) fn interrupt(&mut self) -> Reply {
        for host in 0..HOSTS {
            if !self.is_up(host) {
                self.power_off(host);
            }
        }
        let id = self
            .state()
            .service_named(SERVICE)
            .ok_or("there is no service")?
            .id;
        self.request(|plan| {
            Ok(
                apply_rollout_action(&mut plan.revise_as(OPERATOR), id, RolloutAction::Interrupt)?
                    .transaction,
            )
        })
    }

    pub(super) fn move_volume(&mut self, to: usize, remove_source: bool) -> Reply {
        let mut records: Vec<_> = self.state().volumes_named(&self.volume).cloned().collect();
        // Like the handler, this replaces the copy that a failed move has left.
        let is_left_over = self.world.agents[to].engine.found_copy(&self.volume) == FoundCopy::Filled
            && (records.iter().filter_map(|volume| volume.relocation.as_ref()))
                .any(|failed| failed.to == self.node(to));
        let is_taken = (self.disk(to).is_some() && !is_left_over)
            || records.iter().any(|volume| volume.node == self.node(to));
        refuse_if(is_taken, "the destination has the volume")?;
        records.retain(|volume| !volume.is_spare() && self.state().node(volume.node).is_some());
        refuse_if(records.len() != 1, "the source is unknown")?;
        let from = self.host_of(records[0].node);
        refuse_if(!self.is_up(from) || !self.is_up(to), "a node does not respond")?;
        refuse_if(self.disk(from).is_none(), "the source is missing")?;
        let to = self
            .state()
            .node(self.node(to))
            .ok_or("the node was removed")?
            .clone();
        self.request(|plan| volume_move::begin(plan.state, &records, &to, remove_source))
    }

    pub(super) fn cancel_move(&mut self) -> Reply {
        let volumes: Vec<_> = self.state().volumes().cloned().collect();
        let transaction = volume_move::cancel(self.state(), &volumes);
        refuse_if(transaction.is_empty(), "no move is copying")?;
        self.commit(transaction);
        Ok(())
    }

    pub(super) fn remove_volume(&mut self, host: usize) -> Reply {
        let node = self.node(host);
        let is_used = self
            .state()
            .tasks_on_node(node)
            .any(|task| !task.status.state.is_terminal());
        refuse_if(
            is_used || self.state().volumes().any(|volume| volume.copying().is_some()),
            "the volume is in use",
        )?;
        let transaction = volume_copy::removed(self.state(), &self.volume, node);
        refuse_if(
            transaction.is_empty() && self.disk(host).is_none(),
            "there is no such volume",
        )?;
        let is_traceable = self.model.is_traceable;
        let has_trace =
            is_traceable[host] || self.reachable_live_host().is_some_and(|live| is_traceable[live]);
        if self.state().node(node).is_some() {
            self.check_idle(host)?;
            self.delete_copy(host)?;
        }
        self.commit(transaction);
        let exception = if self.model.live_host().is_none() || self.removed.contains(&host) {
            // The operator has discarded the data, or the record of its loss.
            DataException::Removed
        } else if !has_trace && self.model.recovered_host == Some(host) {
            DataException::NoTrace
        } else {
            return Ok(());
        };
        self.model.permit_fresh_start(exception);
        self.model.permit_unrefuted(self.disks(), exception);
        Ok(())
    }

    pub(super) fn remove_node(&mut self, host: usize) -> Reply {
        let node = self
            .state()
            .node(self.node(host))
            .ok_or("there is no such node")?;
        let mut transaction = Transaction::new();
        delete_node(&mut transaction, self.state(), node, self.now());
        self.commit(transaction);
        self.removed.insert(host);
        self.world.unplug(host);
        self.power_off(host);
        self.wipe(host)
    }

    pub(super) fn use_copy(&mut self, host: usize, from: Option<usize>, allow_empty: bool) -> Reply {
        let (names, seen) = ([self.volume.clone()], self.sightings(|_| true));
        let choice = Choice {
            names: &names,
            node: self.node(host),
            from: from.map(|from| self.node(from)),
            allow_empty,
        };
        self.request(|plan| volume_copy::choose(plan, &choice, &seen))?;
        self.record_choice(host);
        Ok(())
    }

    /// Restores with `--replace`. Unless the command warns otherwise, the operator expects the service to use the result.
    pub(super) fn restore(&mut self, host: usize, content: &Journal, switch: bool) -> Reply {
        let (node, name) = (self.node(host), self.volume.clone());
        volume_move::check_no_move(self.state(), &self.volume).map_err(|error| error.message)?;
        let transaction = volume_copy::restored(&mut self.plan_context(), &name, node, switch)
            .map_err(|error| error.message)?;
        self.receive(host, content)?;
        self.commit(transaction);
        self.was_restored = true;
        if let Some(warning) =
            volume_copy::unused_restore_warning(self.state(), &self.volume, node).filter(|_| !switch)
        {
            self.log(|_| format!("  warning: {warning}"));
            return Ok(());
        }
        // A lost host that returns in time keeps the service, which loses nothing.
        let lost = (0..HOSTS).filter(|other| !switch && !self.is_up(*other));
        let kept: Vec<_> = lost
            .filter_map(|other| self.disk(other))
            .filter(|copy| self.model.allows(copy))
            .collect();
        self.record_choice(host);
        self.model.permit_only_returning(kept);
        Ok(())
    }

    /// Restores the cluster from a saved state, purges the containers that it does not know, and resumes with `--force`.
    pub(super) fn recover(&mut self, position: usize, choice: Option<usize>) -> Reply {
        let ((state, then), now) = (self.saved[position].clone(), self.now() + 1);
        // The evidence of later choices is lost with the managers, unless a reachable host has it.
        if self.reachable_live_host().is_none() || !self.model.is_written {
            self.model.permit_unrefuted(self.disks(), DataException::NoTrace);
            if then.allows(&Journal::default()) {
                self.model.permit_fresh_start(DataException::NoTrace);
            }
        }
        self.was_recovered = true;
        (self.model.is_deployed, self.model.has_stack) = (then.is_deployed, then.has_stack);
        self.model.recovered_host = then.recovered_host.or(then.live_host());
        let mut restore = Restore {
            backup_at: state.newest_time(),
            restored_at: now,
            paused: true,
        };
        self.world.restore(state);
        let mut transaction = self.restored_cluster(restore);
        run::forget_runs(self.state(), &mut transaction);
        for node in self.state().nodes().filter(|node| !is_lost(node)) {
            let status = Box::new(NodeStatus {
                state: NodeState::Down,
                since: now,
                ..node.status.clone()
            });
            transaction.change(Change::NodeStatus {
                node: node.id,
                status,
            });
        }
        let proposal = Proposal::new(now, Cause::default(), vec![transaction]);
        self.world.append(PendingProposal {
            proposal,
            origin: Origin::Operator,
        });
        self.await_sessions();
        self.run_for(3_000);
        let reply = choice.map_or(Ok(()), |host| {
            self.use_copy(host, None, false).map(|()| self.run_for(30_000))
        });
        self.survey(&self.sightings(|_| true).into_keys().collect());
        restore.paused = false;
        self.commit(self.restored_cluster(restore));
        reply
    }

    fn restored_cluster(&self, restore: Restore) -> Transaction {
        let mut transaction = Transaction::new();
        transaction.put(Cluster {
            incarnation: restore.restored_at.as_ms(),
            recovery: Some(Recovery::Purged),
            restore: Some(restore),
            ..Cluster::clone(self.state().cluster().expect("the cluster exists"))
        });
        transaction
    }
}
