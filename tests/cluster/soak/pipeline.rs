//! A busy pipeline, which deploys a stack of 30 services between the soak's events. The services have no replicas, so
//! only the managers' memory is at stake.

use std::ops::Range;

use shoal_bed::Result;

use super::application::Application;

const SERVICES: usize = 30;
const VARIABLES: usize = 20;
/// The deploys before each event.
pub(super) const BURST: usize = 40;
/// The deploys before the first event, which fill the managers' buffers and histories.
pub(super) const WARM_UP: usize = 400;

/// Deploys each of the versions. Every deploy changes every service.
pub(super) fn deploy(application: &Application, versions: Range<usize>) -> Result<()> {
    let service = |service| {
        let variable = |number| format!("SETTING_{number}: value-{service}-{number}-of-usual-length");
        let variables = (0..VARIABLES).map(variable).collect::<Vec<_>>().join(", ");
        format!(
            "  s{service}: {{image: shoal/idle:1, deploy: {{replicas: 0}}, environment: {{V: \"$V\", {variables}}}}}"
        )
    };
    let services = (0..SERVICES).map(service).collect::<Vec<_>>().join("\n");
    application
        .host(1)
        .put("/root/busy.yaml", format!("services:\n{services}\n"))?;
    for version in versions {
        let command =
            format!("V={version} shoal stack deploy -d -q --resolve-image never -c /root/busy.yaml busy");
        application.exec(&command)?.ok()?;
    }
    Ok(())
}
