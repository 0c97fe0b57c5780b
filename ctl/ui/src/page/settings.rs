//! A service's settings, under their Compose keys. The managers have removed what the operator may not see.

use askama::Template;
use askama::filters::HtmlSafe;
use shoal_client::api::SpecNames;
use shoal_client::plan::settings_of;
use shoal_proto::object::service::ServiceSpec;

use super::cell::{Cell, path_of};
use super::table::TableSection;
use crate::model::LiveCluster;
use crate::values::Values;

#[derive(Template)]
#[template(path = "settings.html")]
pub(super) struct SettingsSection {
    table: TableSection,
    switch: Cell,
}

impl HtmlSafe for SettingsSection {}

impl SettingsSection {
    pub(super) async fn read(live: &LiveCluster, service: &str, values: Values) -> Self {
        let (key, name) = (format!("settings {service}"), service.to_owned());
        let settings = live.cached(&key, async move |client| {
            let spec = client.service(&name).await?.spec();
            Ok((spec, client.spec_names().await?))
        });
        match settings.await {
            Ok(settings) => Self::new(&settings.0, &settings.1, values),
            Err(error) => Self {
                table: empty_table().with_error("the settings", &error),
                switch: Cell::default(),
            },
        }
    }

    pub(super) fn new(spec: &ServiceSpec, names: &SpecNames, values: Values) -> Self {
        let mut hidden = spec.clone();
        Values::Hidden.apply([&mut hidden]);
        let settings = settings_of(if values == Values::Shown { spec } else { &hidden }, names);
        let rows = settings.iter().enumerate();
        let rows =
            rows.map(|(index, (key, value))| (index.to_string(), [Cell::text(key), Cell::code(value)]));
        let (service, path) = (&spec.name, path_of("service", &spec.name));
        Self {
            table: empty_table()
                .with_rows(["Setting", "Value"], rows)
                .if_cut(format!("`shoal service inspect {service}` shows them all.")),
            switch: match values {
                _ if hidden == *spec => Cell::default(),
                Values::Hidden => Cell::link("Show the hidden values", format!("{path}?values=shown")),
                Values::Shown => Cell::link("Hide the values", path),
            },
        }
    }
}

fn empty_table() -> TableSection {
    TableSection::new("settings", "Settings")
}
