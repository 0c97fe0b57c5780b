//! Finds the host of a service's volumes and host paths, and the data that a move would lose.

use std::collections::BTreeSet;
use std::path::Path;

use shoal_proto::object::service::SchedulingMode;
use shoal_proto::spec::container::{Mount, MountKind, SHARED_VOLUME_LABEL};

use super::ServicePlanner;
use crate::group::{self, OriginContainer, WorkloadKind};
use crate::list;
use crate::observe::MountedVolume;

/// Returns the directory or device that a local volume only refers to.
fn device(mount: &Mount) -> Option<&String> {
    match &mount.kind {
        MountKind::Volume { driver_options, .. } => mount.local_volume().and(driver_options.get("device")),
        _ => None,
    }
}

impl ServicePlanner<'_> {
    /// Labels the volumes that the operator has declared shared, and names those that could be.
    pub(super) fn share_volumes(&mut self) {
        for mount in &mut self.service.template.container.mounts {
            let Some(volume) = mount.local_volume().map(str::to_owned) else {
                continue;
            };
            match (self.selection.choices.is_shared(mount), device(mount).cloned(), &mut mount.kind) {
                (true, Some(_), MountKind::Volume { labels, .. }) => {
                    labels.insert(SHARED_VOLUME_LABEL.to_owned(), "true".to_owned());
                    self.findings.differs(format!("volume {volume} gets the label {SHARED_VOLUME_LABEL}=true; add that to your file"));
                }
                (true, ..) => self.findings.block(format!(
                    "volume {volume} has no driver option `device` in {}, so another node could create an empty one: \
                     add the volume's options to the service, or omit --shared {volume}", self.name
                )),
                (false, Some(device), _) if device.starts_with('/') => self.findings.differs(format!(
                    "volume {volume} counts as local; if {device} is the same storage on every node, pass --shared {volume}"
                )),
                (false, ..) => {}
            }
        }
    }

    /// Keeps each replica on the host of its local volumes and host paths.
    pub(super) fn locate_data(&mut self) {
        self.record_copies();
        let choices = &self.selection.choices;
        let mounts = || group::mounts(self.service).filter(|mount| !choices.is_shared(mount));
        let paths: Vec<String> = mounts()
            .filter_map(group::content_path)
            .map(str::to_owned)
            .collect();
        let writes = mounts().any(|mount| mount.data_path().is_some());
        let has_volume = group::local_volumes(self.service).next().is_some();
        // The tasks of a global service never change hosts.
        let is_tied = self.service.settings.mode.scale().is_some() && (has_volume || !paths.is_empty());
        let name = self.name.clone();
        let chosen = choices
            .data_on
            .iter()
            .find(|(service, _)| *service == name)
            .map(|(_, host)| host);
        let hosts = match &self.replicas.hosts[..] {
            _ if !is_tied => Ok(Vec::new()),
            [] => self.idle_host(chosen, &paths).map(Vec::from_iter),
            running => Ok(running.to_vec()),
        };
        let hosts = match hosts {
            Ok(hosts) => hosts,
            Err(problem) => return self.findings.block(problem.to_string()),
        };
        if let Some(host) = chosen.filter(|host| !hosts.contains(host)) {
            self.findings.block(format!("{name} uses no data on {host}: omit --data-on {name}={host}, which is for a service that runs no task"));
        }
        if hosts.is_empty() {
            return;
        }
        if !has_volume {
            let flags: Vec<_> = paths
                .iter()
                .flat_map(|path| ["--shared", path.as_str()])
                .collect();
            let alternative = format!(
                "if every node has the same content, pass {}",
                shell_words::join(flags)
            );
            self.confine(
                &hosts,
                &format!("mounts {} from its host", list(&paths)),
                &alternative,
            );
        }
        if has_volume || writes {
            if self.kind != WorkloadKind::Project {
                let on = list(BTreeSet::from_iter(&hosts));
                self.findings.differs(format!(
                    "{name} stays with its data on {on}, also while that node is down"
                ));
            }
            self.data_hosts.insert(name, hosts);
        }
    }

    /// Corrects the copies that the tasks' history suggests with those that the hosts report.
    fn record_copies(&mut self) {
        for volume in group::local_volumes(self.service).filter(|volume| !volume.contains("{{")) {
            for (host, reported) in &self.observed.volumes {
                let copies = self.findings.copies.entry(volume.to_owned()).or_default();
                if reported.names.contains(volume) {
                    copies.insert(host.clone());
                    continue;
                }
                copies.remove(host);
                if self.kind != WorkloadKind::Project && self.replicas.hosts.contains(host) {
                    self.findings.block(format!(
                        "{} runs on {host}, but Shoal's agent finds no volume {volume} there: give the agent Swarm's Engine with --engine", self.name
                    ));
                }
            }
        }
    }

    /// Returns the host with the data of a service that runs no task, `None` if there is no data, or else the blocker.
    fn idle_host(&self, chosen: Option<&String>, paths: &[String]) -> anyhow::Result<Option<String>> {
        let (name, volumes) = (&self.name, Vec::from_iter(group::local_volumes(self.service)));
        let data = list(volumes.iter().copied().chain(paths.iter().map(String::as_str)));
        let (mut copies, mut unknown) = (BTreeSet::new(), BTreeSet::new());
        for host in self.hosts.iter().map(|host| &host.name) {
            match self.observed.volumes.get(host) {
                Some(reported) if volumes.iter().any(|volume| reported.names.contains(*volume)) => {
                    copies.insert(host);
                }
                None if !volumes.is_empty() => drop(unknown.insert(host)),
                _ => {}
            }
        }
        // A list of volumes does not show this data, so it can be wherever the service can run.
        let is_unlisted = !paths.is_empty()
            || volumes.iter().any(|volume| volume.contains("{{"))
            || group::mounts(self.service).any(|mount| device(mount).is_some());
        let mut suitable = self.suitable_hosts();
        suitable.retain(|name| self.hosts.iter().any(|host| host.name == *name));
        let places = match chosen {
            Some(host) if copies.is_empty() || copies.contains(host) || unknown.contains(host) => {
                return Ok(Some(host.clone()));
            }
            Some(host) => format!("is on {}, not on {host}", list(&copies)),
            None if is_unlisted && copies.is_empty() => match suitable.len() {
                1 => return Ok(suitable.pop_first()),
                _ => "can be on any of its hosts".to_owned(),
            },
            None if !unknown.is_empty() => format!(
                "can be on {}, because no agent has listed the volumes of {}",
                list(&copies | &unknown),
                list(&unknown)
            ),
            None if copies.len() > 1 => format!("has copies on {}", list(&copies)),
            None => return Ok(copies.pop_first().cloned()),
        };
        anyhow::bail!(
            "{name} runs no task, and its data ({data}) {places}: find the current files, and pass --data-on {name}=HOST"
        )
    }

    /// Hands the anonymous volumes of a single replica to its service, and blocks the service if it would lose one.
    ///
    /// An image's tag does not show them: it can name another image on each node, and another one than a container has.
    pub(super) fn check_anonymous_volumes(&mut self) {
        let (name, settings) = (&self.name, &self.service.settings);
        // The volumes of any other service go with its tasks, also in Shoal.
        let is_single = matches!(settings.mode, SchedulingMode::Replicated { replicas: ..=1 });
        let is_at_stake = |mounted: &&MountedVolume| {
            group::is_anonymous(&mounted.volume)
                && settings.data_scope(&mounted.destination).is_none()
                && group::mounts(self.service).all(|mount| mount.volume() != Some(mounted.volume.as_str()))
        };
        let (mut emptied, mut silent) = (BTreeSet::new(), BTreeSet::new());
        for container in &self.replicas.containers {
            let Some(host) = self.observed.volumes.get(&container.host) else {
                silent.insert(&container.host);
                emptied.extend(self.declared_anonymous_volumes());
                continue;
            };
            let own = host
                .mounts
                .iter()
                .filter(|mounted| mounted.container == container.name);
            for MountedVolume {
                volume, destination, ..
            } in own.filter(is_at_stake)
            {
                let path = match destination.as_str() {
                    "" => format!("directory (volume {volume:.12})"),
                    path => path.to_owned(),
                };
                if !is_single {
                    emptied.insert(path);
                } else if let Some(obstacle) = self.handover_obstacle(container, destination) {
                    self.findings
                        .block(format!("{name} keeps {path} in an anonymous volume, {obstacle}"));
                } else {
                    self.anonymous_volumes
                        .entry(name.clone())
                        .or_default()
                        .insert(path, volume.clone());
                    self.data_hosts.insert(name.clone(), vec![container.host.clone()]);
                }
            }
        }
        let kept = self
            .anonymous_volumes
            .get(name)
            .filter(|_| self.kind != WorkloadKind::Project);
        for path in kept.into_iter().flat_map(|volumes| volumes.keys()) {
            self.findings.differs(format!(
                "{name} keeps its anonymous volume, and stays on that host; for a cache, set x-shoal.data: {{{path}: scratch}}"
            ));
        }
        if !is_single && !emptied.is_empty() {
            self.findings
                .differs(format!("{name} starts with an empty {}", list(emptied)));
        }
        match list(silent) {
            hosts if hosts.is_empty() || !is_single => {}
            _ if !self.has_agents => drop(self.findings.uninspected.insert(name.clone())),
            hosts => self.findings.block(format!(
                "{name} may have anonymous volumes on {hosts}, where no agent has listed the volumes: see `shoal node ls` and \
                 `shoal volume ls`"
            )),
        }
    }

    /// Returns why the service cannot take over the container's anonymous volume at `path`, with the remedy.
    fn handover_obstacle(&self, container: &OriginContainer, path: &str) -> Option<String> {
        let hides_it =
            |mount: &Mount| Path::new(&mount.destination) == Path::new(path) && !mount.is_anonymous_volume();
        Some(if path.is_empty() {
            format!(
                "whose path the agent of {} does not report: upgrade that agent",
                container.host
            )
        } else if self.kind != WorkloadKind::Project && !container.is_running {
            format!(
                "which Swarm deletes with its ended task: copy the files that you need, and run `docker service scale {}=0`",
                self.name
            )
        } else if group::mounts(self.service).any(hides_it) {
            "which a mount in the files would hide: remove that mount, or apply it with `docker compose up` first".to_owned()
        } else if self.replicas.containers.len() > 1 {
            "and has several containers for one replica: remove the others".to_owned()
        } else if !self.service.settings.keeps_anonymous_volumes() {
            format!(
                "which a release strategy discards: remove the strategy, or set x-shoal.data: {{{path}: scratch}}"
            )
        } else {
            return None;
        })
    }

    /// Returns the anonymous volumes that are likely in a container that cannot be inspected.
    fn declared_anonymous_volumes(&self) -> Vec<String> {
        let container = &self.service.template.container;
        let of_image = self.observed.declared_volumes.get(&container.image_reference());
        container.anonymous_volume_paths(of_image.map_or(&[], Vec::as_slice))
    }
}
