//! A service's settings, under their Compose keys. The managers have removed what the operator may not see.

use askama::Template;
use askama::filters::HtmlSafe;
use shoal_client::plan::settings_of;

use super::PageQuery;
use super::cell::{Cell, path_of};
use super::table::TableSection;
use crate::model::LiveCluster;

/// Whether the page has the values of variables. They are often passwords, and screens get shared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Values {
    Hidden,
    Shown,
}

impl Values {
    pub(super) fn from_query(query: &PageQuery) -> Self {
        match query.get("values").map(String::as_str) {
            Some("shown") => Self::Shown,
            _ => Self::Hidden,
        }
    }
}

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
            Ok(settings_of(&spec, &client.spec_names().await?))
        });
        match settings.await {
            Ok(settings) => Self::new(service, &settings, values),
            Err(error) => Self {
                table: empty_table().with_error("the settings", &error),
                switch: Cell::default(),
            },
        }
    }

    pub(super) fn new(service: &str, settings: &[(String, String)], values: Values) -> Self {
        let is_variable = |key: &str| key.starts_with("environment.");
        let rows = settings.iter().enumerate().map(|(index, (key, value))| {
            let value = match values {
                Values::Hidden if is_variable(key) => Cell::text("hidden"),
                _ => Cell::code(value),
            };
            (index.to_string(), [Cell::text(key), value])
        });
        let path = path_of("service", service);
        Self {
            table: empty_table()
                .with_rows(["Setting", "Value"], rows)
                .if_cut(format!("`shoal service inspect {service}` shows them all.")),
            switch: match values {
                _ if !settings.iter().any(|(key, _)| is_variable(key)) => Cell::default(),
                Values::Hidden => Cell::link("Show the values of variables", format!("{path}?values=shown")),
                Values::Shown => Cell::link("Hide the values of variables", path),
            },
        }
    }
}

fn empty_table() -> TableSection {
    TableSection::new("settings", "Settings")
}
