//! Flags for generic resources, such as GPUs, that each task uses exclusively.

use anyhow::{anyhow, bail};
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::spec::generic::{self, Quantity, ResourceRequest};

use super::Flag;
use super::FlagAction::Set;
use super::FlagScope::{Both, Create, Update};
use super::csv::CsvFields;

const HELP: &str = "Generic resources to reserve for each task: KIND=COUNT, all, or names";
const GPU: &str = "gpu";

pub(super) static FLAGS: &[&[Flag]] = &[GENERIC_RESOURCES];

static GENERIC_RESOURCES: &[Flag] = &[
    Flag::new("generic-resource", Create, "gpu=1", HELP, Set(add)),
    Flag::new(
        "generic-resource-rm",
        Update,
        "gpu",
        "Remove a generic resource request",
        Set(remove),
    ),
    Flag::new("generic-resource-add", Update, "gpu=1", HELP, Set(add)),
    Flag::new(
        "gpus",
        Both,
        "2",
        "GPUs to reserve for each task: a count, all, or device=NAME (0 for none)",
        Set(gpus),
    ),
];

fn add(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let (kind, quantity) = generic::parse_request(text)?;
    let requests = &mut spec.template.generic;
    match requests.get_mut(&kind) {
        // Keep the existing driver settings and change only the quantity.
        Some(request) => request.quantity = quantity,
        None => drop(requests.insert(kind, ResourceRequest::new(quantity))),
    }
    Ok(())
}

fn remove(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let name = text.split('=').next().unwrap_or_default();
    let kind = generic::kind(name)?;
    let removed = spec.template.generic.remove(&kind);
    removed
        .map(drop)
        .ok_or_else(|| anyhow!("the service does not request {kind}"))
}

/// Applies `--gpus` in the syntax of `docker run`: `all`, `2`, `device=GPU-1`, `"device=0,1"` or
/// `driver=nvidia,count=2,capabilities=utility`.
fn gpus(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let text = text.trim();
    if text == "0" {
        spec.template.generic.remove(GPU);
        return Ok(());
    }
    if !text.contains('=') {
        return add(spec, &format!("{GPU}={text}"));
    }
    // Docker requires quotes around a field that lists several devices. Here they are optional.
    let list = text.trim_matches('"').strip_prefix("device=");
    if let Some(names) = list.filter(|names| !names.contains('=')) {
        let names = names.split(',').map(|name| name.trim().to_owned());
        let quantity = Quantity::Specific(names.collect());
        quantity.validate(GPU)?;
        spec.template
            .generic
            .insert(GPU.to_owned(), ResourceRequest::new(quantity));
        return Ok(());
    }
    let mut fields = CsvFields::parse(text)?;
    let (count, devices) = (fields.take(&["count"])?, fields.take(&["device"])?);
    let driver = fields.take(&["driver"])?.unwrap_or_default();
    let capabilities = fields.take(&["capabilities"])?.unwrap_or_default();
    fields.finish("count, device, driver and capabilities")?;
    let quantity = match (count, devices) {
        (Some(_), Some(_)) => bail!("count and device are mutually exclusive"),
        (Some(count), None) => generic::parse_request(&format!("{GPU}={count}"))?.1,
        (None, Some(names)) => Quantity::Specific(names.split(',').map(str::to_owned).collect()),
        (None, None) => Quantity::All,
    };
    quantity.validate(GPU)?;
    let extra_capabilities = capabilities
        .split(',')
        .filter(|capability| !capability.is_empty() && *capability != GPU);
    let request = ResourceRequest {
        quantity,
        driver,
        capabilities: extra_capabilities.map(str::to_owned).collect(),
        options: Default::default(),
    };
    spec.template.generic.insert(GPU.to_owned(), request);
    Ok(())
}
