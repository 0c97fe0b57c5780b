//! Flags for generic resources, such as GPUs, that each task uses exclusively.

use anyhow::{anyhow, bail};
use shoal_proto::generic::{self, Quantity, Wish};
use shoal_proto::service::ServiceSpec;

use super::Effect::Set;
use super::Flag;
use super::On::{Both, Create, Update};
use super::csv::Fields;

const HELP: &str = "Things of the node that each task gets for itself: KIND=COUNT, all, or names";
const GPU: &str = "gpu";

pub(super) static ROWS: &[&[Flag]] = &[THINGS];

static THINGS: &[Flag] = &[
    Flag::new("generic-resource", Create, "gpu=1", HELP, Set(add)),
    Flag::new(
        "generic-resource-rm",
        Update,
        "gpu",
        "Ask for none of a kind any more",
        Set(remove),
    ),
    Flag::new("generic-resource-add", Update, "gpu=1", HELP, Set(add)),
    Flag::new(
        "gpus",
        Both,
        "2",
        "GPUs that each task gets for itself: how many, all, or device=NAME (0: none)",
        Set(gpus),
    ),
];

fn add(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let (kind, quantity) = generic::wish(text)?;
    let wishes = &mut spec.template.generic;
    match wishes.get_mut(&kind) {
        // Keep the existing driver settings and change only the quantity.
        Some(wish) => wish.quantity = quantity,
        None => drop(wishes.insert(kind, Wish::of(quantity))),
    }
    Ok(())
}

fn remove(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let name = text.split('=').next().unwrap_or_default();
    let kind = generic::kind(name)?;
    let removed = spec.template.generic.remove(&kind);
    removed
        .map(drop)
        .ok_or_else(|| anyhow!("the service asks for no {kind}"))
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
        let quantity = Quantity::These(names.collect());
        quantity.check(GPU)?;
        spec.template.generic.insert(GPU.to_owned(), Wish::of(quantity));
        return Ok(());
    }
    let mut fields = Fields::parse(text)?;
    let (count, devices) = (fields.take(&["count"])?, fields.take(&["device"])?);
    let driver = fields.take(&["driver"])?.unwrap_or_default();
    let capabilities = fields.take(&["capabilities"])?.unwrap_or_default();
    fields.finish("count, device, driver and capabilities")?;
    let quantity = match (count, devices) {
        (Some(_), Some(_)) => bail!("count and device exclude each other"),
        (Some(count), None) => generic::wish(&format!("{GPU}={count}"))?.1,
        (None, Some(names)) => Quantity::These(names.split(',').map(str::to_owned).collect()),
        (None, None) => Quantity::All,
    };
    quantity.check(GPU)?;
    let named = capabilities
        .split(',')
        .filter(|one| !one.is_empty() && *one != GPU);
    let wish = Wish {
        quantity,
        driver,
        capabilities: named.map(str::to_owned).collect(),
        options: Default::default(),
    };
    spec.template.generic.insert(GPU.to_owned(), wish);
    Ok(())
}
