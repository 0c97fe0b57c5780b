//! Labelled metrics in Prometheus's text format. They are computed at each scrape, so a deleted object leaves
//! no series.

use std::fmt::{Display, Write as _};

/// A page of metrics under construction.
#[derive(Debug, Default)]
pub struct Exposition {
    text: String,
    /// The name of the family that `sample` adds to.
    family: &'static str,
}

impl Exposition {
    /// Begins a metric family. It is a counter if its name ends in `_total`, and otherwise a gauge.
    pub fn family(&mut self, name: &'static str, help: &str) -> &mut Self {
        let kind = if name.ends_with("_total") {
            "counter"
        } else {
            "gauge"
        };
        self.family = name;
        self.append(format_args!("# HELP {name} {help}\n# TYPE {name} {kind}\n"));
        self
    }

    /// Adds a sample to the current family.
    pub fn sample(&mut self, labels: &[(&str, &str)], value: impl Display) {
        self.text.push_str(self.family);
        for (position, (name, label_value)) in labels.iter().enumerate() {
            self.text
                .extend([if position == 0 { "{" } else { "," }, name, "=\""]);
            if label_value.contains(['\\', '"', '\n']) {
                self.text.push_str(
                    &label_value
                        .replace('\\', "\\\\")
                        .replace('"', "\\\"")
                        .replace('\n', "\\n"),
                );
            } else {
                self.text.push_str(label_value);
            }
            self.text.push('"');
        }
        let close = if labels.is_empty() { "" } else { "}" };
        self.append(format_args!("{close} {value}\n"));
    }

    /// Returns the finished page.
    pub fn into_text(self) -> String {
        self.text
    }

    fn append(&mut self, text: std::fmt::Arguments<'_>) {
        self.text
            .write_fmt(text)
            .expect("writing to a string cannot fail");
    }
}

#[cfg(test)]
mod tests {
    use super::Exposition;

    #[test]
    fn escapes_label_values() {
        let mut page = Exposition::default();
        page.family("a_total", "Help.")
            .sample(&[("node", "h\"} 1\nb\\"), ("x", "")], 2);
        let expected =
            "# HELP a_total Help.\n# TYPE a_total counter\na_total{node=\"h\\\"} 1\\nb\\\\\",x=\"\"} 2\n";
        assert_eq!(page.into_text(), expected);
    }
}
