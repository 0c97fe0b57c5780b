//! Names the services that a deploy leaves in the stack although the file no longer has them.

use shoal_client::api::{ClusterClient, ServiceRow};
use shoal_client::exit::usage_error;
use shoal_compose::LoadedStack;
use shoal_proto::object::service::{Service, ServiceSpec, TaskTemplate};
use shoal_proto::object::stack::StackSpec;
use shoal_proto::spec::container::Mount;

/// Returns a warning for each of the stack's services that is neither in `spec` nor in an inactive profile.
///
/// Fails if a new service would write to the data of such a one, as after a renaming.
pub(super) async fn check(
    cluster: &mut ClusterClient,
    (loaded, spec): (&LoadedStack, &StackSpec),
    stored: &[ServiceRow],
) -> anyhow::Result<Vec<String>> {
    let inactive = loaded.model.inactive.keys();
    let inactive = inactive.map(|name| format!("{}_{name}", loaded.stack));
    let active = spec.services.iter().map(|service| service.name.clone());
    let declared: Vec<String> = active.chain(inactive).collect();
    let is_declared = |service: &Service| {
        declared
            .iter()
            .any(|name| name.eq_ignore_ascii_case(&service.name))
    };
    let leftovers: Vec<&ServiceRow> = stored.iter().filter(|row| !is_declared(&row.service)).collect();
    let is_new = |new: &&ServiceSpec| {
        stored
            .iter()
            .all(|row| !row.service.name.eq_ignore_ascii_case(&new.name))
    };
    let writers = spec.services.iter().filter(is_new);
    let writers: Vec<_> = writers
        .filter(|new| written_data(&new.template).next().is_some())
        .collect();
    for row in leftovers
        .iter()
        .filter(|row| row.desired > 0 && !row.service.settings.mode.is_job() && !writers.is_empty())
    {
        let old = cluster.service(&row.service.id.to_string()).await?.revision;
        for new in &writers {
            if let Some(data) =
                written_data(&new.template).find(|data| written_data(&old.template).any(|it| it == *data))
            {
                return Err(usage_error(format!(
                    "service {} would write to {data} beside {}, which is not in the file: add --prune to replace that \
                     service, or name the services to deploy to run both",
                    new.name, row.service.name
                )));
            }
        }
    }
    Ok(leftovers.iter().map(|row| warning(&row.service)).collect())
}

/// Returns the names of the volumes, and the host paths, to which tasks of the template can write.
fn written_data(template: &TaskTemplate) -> impl Iterator<Item = &str> {
    template.container.mounts.iter().filter_map(Mount::written_data)
}

fn warning(Service { name, settings, .. }: &Service) -> String {
    let ports = settings.ingress_ports.iter();
    let ports = ports.map(|port| format!("port {}", port.published_port));
    let published = Vec::from_iter(ports.chain(settings.routes.iter().map(|route| route.host.clone())));
    let effect = match published.as_slice() {
        [] => "stays in the stack".to_owned(),
        published => format!("keeps publishing {}", published.join(", ")),
    };
    format!("service {name} is not in the file, but {effect}: remove it with --prune")
}
