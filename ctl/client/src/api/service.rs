//! RPCs for services, tasks and logs.
//!
//! A revision is one numbered version of a service's task template. A rollout replaces the tasks with those
//! of another revision, and a release is a canary or blue-green rollout.

use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use shoal_proto::object::release::ReleaseAction;
use shoal_proto::object::service::{Platform, Revision, ServiceSpec};
use shoal_proto::object::update::RolloutAction;
use shoal_proto::wire;
use tonic::Response;

use super::Control;
use super::types::{
    ServiceDetail, ServiceRow, TaskRow, decode, decode_all, decode_required, service_row, task_row,
};
use super::{ClusterClient, ContentKind, LogOptions, RegistryCredential, SpecNames, status_to_error};
use crate::clock::request_id;

/// The number of services that [`ClusterClient::service_details`] requests at once.
const CONCURRENT_READS_MAX: usize = 128;

/// The target and scope of a rollback.
#[derive(Debug, Clone, Copy, Default)]
pub struct RollbackOptions {
    /// The revision number to roll back to. Zero leaves the choice to the managers.
    pub to_revision: u64,
    /// Whether to restore the settings as well as the task template.
    pub settings: bool,
    /// Whether a stack's rollback runs the earlier versions of its jobs.
    pub run_jobs: bool,
}

/// One line of a task's log.
#[derive(Debug, Clone)]
pub struct LogLine {
    /// The task ID.
    pub task: String,
    /// The name of a task that the cluster no longer lists, such as `web.1@h2`.
    pub label: Option<String>,
    /// Whether the line was written to standard error.
    pub stderr: bool,
    /// Nanoseconds since the Unix epoch.
    pub time_ns: u64,
    /// The text without the trailing newline.
    pub line: Vec<u8>,
    /// Whether the line was split for length and continues in the next item of the same task and stream.
    pub is_partial: bool,
}

/// An error within a log stream: some output is unavailable. Other lines still follow.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct LogGap {
    pub message: String,
    /// Whether a node or its Engine does not respond, so that a later request may return the output.
    pub is_unreachable: bool,
    /// Whether a part of the same log was received.
    pub is_partial: bool,
    /// Whether only the saved logs of removed tasks are affected.
    pub is_of_removed_tasks: bool,
}

/// The result of looking up an image tag in its registry.
#[derive(Debug, Clone)]
pub struct ImageLookup {
    /// The tag's digest, or `None` if it could not be resolved.
    pub digest: Option<String>,
    /// The platforms that the image was built for.
    pub platforms: Vec<Platform>,
    /// Why the lookup failed. Empty if it succeeded.
    pub failure: String,
}

/// The service or the stack whose releases a command controls, by name or id.
#[derive(Debug, Clone, Copy)]
pub enum ReleaseTarget<'a> {
    /// One service, and those that switch together with it.
    Service(&'a str),
    /// All services of a stack.
    Stack(&'a str),
}

impl ServiceDetail {
    /// Returns the service's current spec.
    pub fn spec(&self) -> ServiceSpec {
        ServiceSpec {
            name: self.row.service.name.clone(),
            settings: self.row.service.settings.clone(),
            template: (*self.revision.template).clone(),
        }
    }
}

impl ClusterClient {
    /// Lists services.
    ///
    /// Fails if a filter is unknown or no manager responds.
    pub async fn services(&mut self, filters: Vec<String>) -> anyhow::Result<Vec<ServiceRow>> {
        let request = self.list_request(filters);
        let response = self.call(request, async |c, r| c.list_services(r).await).await?;
        response.services.into_iter().map(service_row).collect()
    }

    /// Looks up a service by name, ID or unique ID prefix.
    ///
    /// Fails if `name_or_id` matches no service or is ambiguous.
    pub async fn service(&mut self, name_or_id: &str) -> anyhow::Result<ServiceDetail> {
        let request = self.get_request(name_or_id);
        let response = self.call(request, async |c, r| c.get_service(r).await).await?;
        Ok(ServiceDetail {
            row: service_row(response.row.unwrap_or_default())?,
            revision: decode_required(response.revision, "revision")?,
            previous: response.previous_revision.map(decode).transpose()?,
        })
    }

    /// Looks up the listed services, without a round trip for each. Returns them in the order of `rows`.
    ///
    /// Fails if one no longer exists.
    pub async fn service_details(&mut self, rows: &[&ServiceRow]) -> anyhow::Result<Vec<ServiceDetail>> {
        let ids = Vec::from_iter(rows.iter().map(|row| row.service.id.to_string()));
        let attempts = stream::iter(ids.clone()).map(|id| {
            let mut client = self.single_attempt(self.freshness);
            async move { client.service(&id).await }
        });
        let concurrent: anyhow::Result<Vec<_>> = attempts.buffered(CONCURRENT_READS_MAX).try_collect().await;
        if concurrent.is_ok() {
            return concurrent;
        }
        // Only one call at a time may reconnect, because that can prompt for a password.
        let mut details = Vec::new();
        for id in &ids {
            details.push(self.service(id).await?);
        }
        Ok(details)
    }

    /// Resolves an image tag in its registry. A failed lookup is reported in the result, not as an error.
    ///
    /// Fails if no manager responds.
    pub async fn resolve_image(
        &mut self,
        image: &str,
        credential: Option<RegistryCredential>,
    ) -> anyhow::Result<ImageLookup> {
        let request = wire::ResolveImageRequest {
            image: image.to_owned(),
            credential: credential.map(Into::into),
        };
        let response = self.call(request, async |c, r| c.resolve_image(r).await).await?;
        let digest = Some(response.digest).filter(|digest| !digest.is_empty());
        Ok(ImageLookup {
            digest,
            platforms: decode_all(response.platforms)?,
            failure: response.warning,
        })
    }

    /// Validates a spec with a dry run: of an update if `existing` holds the service's ID, otherwise of a
    /// create.
    ///
    /// Fails if the cluster would reject the spec.
    pub async fn validate_service(
        &mut self,
        spec: &ServiceSpec,
        existing: Option<&str>,
    ) -> anyhow::Result<()> {
        let Some(id) = existing else {
            return self.create_pinned_service(spec, None, None, true).await.map(drop);
        };
        let request = wire::UpdateServiceRequest {
            request_id: request_id(),
            r#ref: id.to_owned(),
            // Zero matches any version, so the progress of a rollout cannot fail the dry run.
            version: 0,
            spec: Some(self.storable(spec).await?),
            credential: None,
            dry_run: true,
            docker_write: None,
        };
        self.call(request, async |c, r| c.update_service(r).await).await?;
        Ok(())
    }

    /// Creates a service.
    ///
    /// Fails if the cluster rejects the spec.
    pub async fn create_service(
        &mut self,
        spec: &ServiceSpec,
        credential: Option<RegistryCredential>,
    ) -> anyhow::Result<wire::ServiceWritten> {
        self.create_pinned_service(spec, credential, None, false).await
    }

    /// Like [`Self::create_service`], for a service that has its data on the nodes of `volume_pin`.
    pub async fn create_pinned_service(
        &mut self,
        spec: &ServiceSpec,
        credential: Option<RegistryCredential>,
        volume_pin: Option<wire::VolumePin>,
        dry_run: bool,
    ) -> anyhow::Result<wire::ServiceWritten> {
        let request = wire::CreateServiceRequest {
            request_id: request_id(),
            spec: Some(self.storable(spec).await?),
            credential: credential.map(Into::into),
            dry_run,
            volume_pin,
            stack: String::new(),
            docker_write: None,
        };
        self.call(request, async |c, r| c.create_service(r).await).await
    }

    /// Replaces the spec of a service if it has not changed since `read`.
    ///
    /// Fails if the cluster rejects the spec or the service was modified concurrently.
    pub async fn update_service(
        &mut self,
        read: &ServiceDetail,
        spec: &ServiceSpec,
        credential: Option<RegistryCredential>,
    ) -> anyhow::Result<wire::ServiceWritten> {
        let request = wire::UpdateServiceRequest {
            request_id: request_id(),
            r#ref: read.row.service.id.to_string(),
            version: read.row.service.meta.version,
            spec: Some(self.storable(spec).await?),
            credential: credential.map(Into::into),
            dry_run: false,
            docker_write: None,
        };
        self.call(request, async |c, r| c.update_service(r).await).await
    }

    /// Returns the wire form of a spec, with only the defaults that the cluster's level can store.
    async fn storable(&mut self, spec: &ServiceSpec) -> anyhow::Result<wire::ServiceSpec> {
        let mut spec = spec.clone();
        spec.settings.limit_to_level(self.usable_level().await?);
        Ok((&spec).into())
    }

    /// Sets the replica counts of several services atomically.
    ///
    /// Fails if the cluster rejects any of the changes.
    pub async fn scale(&mut self, scales: &[(String, u64)]) -> anyhow::Result<wire::Done> {
        let scale = |(service, replicas): &(String, u64)| wire::Scale {
            r#ref: service.clone(),
            replicas: *replicas,
        };
        let request = wire::ScaleServicesRequest {
            request_id: request_id(),
            scales: scales.iter().map(scale).collect(),
        };
        self.call(request, async |c, r| c.scale_services(r).await).await
    }

    /// Rolls a service back to an earlier revision.
    ///
    /// Fails if the revision does not exist.
    pub async fn rollback_service(
        &mut self,
        service: &str,
        options: RollbackOptions,
    ) -> anyhow::Result<wire::ServiceWritten> {
        let request = wire::RollbackServiceRequest {
            request_id: request_id(),
            r#ref: service.to_owned(),
            version: 0,
            to_revision: options.to_revision,
            settings: options.settings,
            docker_write: None,
        };
        self.call(request, async |c, r| c.rollback_service(r).await).await
    }

    /// Pauses, resumes, continues or aborts a service's rollout.
    ///
    /// Fails if the service has no rollout that the action applies to.
    pub async fn control_rollout(
        &mut self,
        service: &str,
        action: RolloutAction,
    ) -> anyhow::Result<wire::ServiceWritten> {
        let request = wire::SteerServiceRequest {
            request_id: request_id(),
            r#ref: service.to_owned(),
            steering: wire::Steering::from(action).into(),
        };
        self.call(request, async |c, r| c.steer_service(r).await).await
    }

    /// Promotes or aborts the releases of a service or a stack.
    ///
    /// Fails if no release allows the action.
    pub async fn control_release(
        &mut self,
        target: ReleaseTarget<'_>,
        action: ReleaseAction,
    ) -> anyhow::Result<wire::ControlReleaseResponse> {
        let (ReleaseTarget::Service(name) | ReleaseTarget::Stack(name)) = target;
        let request = wire::ControlReleaseRequest {
            request_id: request_id(),
            r#ref: name.to_owned(),
            action: wire::ReleaseAction::from(action).into(),
        };
        match target {
            ReleaseTarget::Service(_) => {
                self.call(request, async |c, r| c.control_service_release(r).await)
                    .await
            }
            ReleaseTarget::Stack(_) => {
                self.call(request, async |c, r| c.control_stack_release(r).await)
                    .await
            }
        }
    }

    /// Removes a service.
    ///
    /// Fails if the service does not exist.
    pub async fn remove_service(&mut self, service: &str) -> anyhow::Result<wire::Done> {
        let request = super::remove_request(service);
        self.call(request, async |c, r| c.remove_service(r).await).await
    }

    /// Lists the retained revisions of a service, oldest first.
    ///
    /// Fails if the service does not exist.
    pub async fn revisions(&mut self, service: &str) -> anyhow::Result<Vec<Revision>> {
        let request = self.get_request(service);
        let response = self.call(request, async |c, r| c.list_revisions(r).await).await?;
        decode_all(response.revisions)
    }

    /// Returns the names of all networks and the numbers of all secret and config versions, which a spec refers
    /// to by id.
    pub async fn spec_names(&mut self) -> anyhow::Result<SpecNames> {
        let mut names = SpecNames::default();
        for row in self.networks(Vec::new()).await? {
            names
                .networks
                .insert(row.network.id.to_string(), row.network.spec.name);
        }
        for kind in [ContentKind::Secret, ContentKind::Config] {
            let rows = self.contents(kind, Vec::new()).await?;
            let versions = rows.iter().flat_map(|row| &row.versions);
            names
                .versions
                .extend(versions.map(|version| (version.id.to_string(), version.number)));
        }
        Ok(names)
    }

    /// Lists tasks.
    ///
    /// Fails if a filter is unknown or no manager responds.
    pub async fn tasks(&mut self, filters: Vec<String>) -> anyhow::Result<Vec<TaskRow>> {
        let request = wire::ListTasksRequest {
            filters,
            stale: self.freshness.is_stale(),
        };
        let response = self.call(request, async |c, r| c.list_tasks(r).await).await?;
        response.tasks.into_iter().map(task_row).collect()
    }

    /// Lists tasks page by page and stores only the result of `map` for each row. Uses far less memory than
    /// [`Self::tasks`].
    ///
    /// Fails if a filter is unknown or no manager responds.
    pub async fn map_tasks<T>(
        &mut self,
        filters: Vec<String>,
        map: impl Fn(TaskRow) -> T,
    ) -> anyhow::Result<Vec<T>> {
        let request = wire::ListTasksRequest {
            filters,
            stale: self.freshness.is_stale(),
        };
        let convert = |row| task_row(row).map(&map);
        let list = async |control: &mut Control, request: wire::ListTasksRequest| {
            let (metadata, mut pages, extensions) = control.list_task_pages(request).await?.into_parts();
            let mut mapped = Vec::new();
            while let Some(page) = pages.message().await? {
                mapped.extend(page.tasks.into_iter().map(convert));
            }
            Ok(Response::from_parts(metadata, mapped, extensions))
        };
        // Each row has its own decoding result. Fail on the first error.
        self.call(request, list).await?.into_iter().collect()
    }

    /// Streams the logs of services or individual tasks in time order.
    ///
    /// Fails if a service or task does not exist. Within the stream, a [`LogGap`]
    /// describes output that is unavailable. Any other error means that the connection to the manager was
    /// lost.
    pub async fn logs(
        &mut self,
        sources: &[String],
        options: LogOptions,
    ) -> anyhow::Result<impl Stream<Item = anyhow::Result<LogLine>> + use<>> {
        let request = wire::ReadServiceLogsRequest {
            refs: sources.to_vec(),
            options: Some(options),
            ..wire::ReadServiceLogsRequest::default()
        };
        let lines = self.call(request, async |c, r| c.read_service_logs(r).await);
        Ok(lines.await?.map(|line| {
            let line = line.map_err(status_to_error)?;
            if !line.missing.is_empty() {
                return Err(LogGap {
                    message: line.missing,
                    is_unreachable: line.node_unreachable,
                    is_partial: line.incomplete,
                    is_of_removed_tasks: line.of_removed_tasks,
                }
                .into());
            }
            Ok(LogLine {
                task: line.task_id,
                label: line.of_removed_tasks.then_some(line.task_label),
                stderr: line.stderr,
                time_ns: line.time_ns,
                line: line.line,
                is_partial: line.goes_on,
            })
        }))
    }
}
