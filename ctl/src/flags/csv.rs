//! Parser for the `key=value,key=value` syntax of `--mount`, `--publish`, `--secret`, `--config`,
//! `--network`, `--route` and `--backup`.

use anyhow::{anyhow, bail};

/// The fields of one flag value, in order. Callers take the fields they know, and `finish` rejects the rest.
pub(crate) struct CsvFields {
    remaining: Vec<(String, String)>,
}

impl CsvFields {
    /// Splits `text` at commas outside double quotes. A field without `=` has an empty value.
    pub(crate) fn parse(text: &str) -> anyhow::Result<Self> {
        let mut remaining = Vec::new();
        for field in split(text)? {
            let (key, value) = field.split_once('=').unwrap_or((&field, ""));
            if key.is_empty() {
                bail!("{text:?} has an empty field: expected key=value,key=value");
            }
            remaining.push((key.trim().to_ascii_lowercase(), value.to_owned()));
        }
        Ok(Self { remaining })
    }

    /// Removes and returns the field that matches one of `names`. Fails if more than one matches.
    pub(crate) fn take(&mut self, names: &[&str]) -> anyhow::Result<Option<String>> {
        let mut values = self.take_all(names);
        match values.len() {
            0 => Ok(None),
            1 => Ok(values.pop()),
            _ => Err(anyhow!("{} is given twice", names[0])),
        }
    }

    /// Like [`CsvFields::take`], but fails if the field is missing. `meaning` describes it in the error.
    pub(crate) fn require(&mut self, names: &[&str], meaning: &str) -> anyhow::Result<String> {
        let value = self.take(names)?;
        value.ok_or_else(|| anyhow!("{}= is required: {meaning}", names[0]))
    }

    /// Removes and returns all fields that match one of `names`.
    pub(crate) fn take_all(&mut self, names: &[&str]) -> Vec<String> {
        let matching = self
            .remaining
            .extract_if(.., |(key, _)| names.contains(&key.as_str()));
        matching.map(|(_, value)| value).collect()
    }

    /// Removes and parses a boolean field. A bare key means true, and a missing one false.
    pub(crate) fn take_flag(&mut self, names: &[&str]) -> anyhow::Result<bool> {
        match self.take(names)?.as_deref() {
            None | Some("false" | "0") => Ok(false),
            Some("" | "true" | "1") => Ok(true),
            Some(other) => Err(anyhow!(
                "invalid {} value {other:?}: expected true or false",
                names[0]
            )),
        }
    }

    /// Fails if any field was not taken. `known` lists the valid keys for the error message.
    pub(crate) fn finish(self, known: &str) -> anyhow::Result<()> {
        match self.remaining.first() {
            None => Ok(()),
            Some((key, _)) => Err(anyhow!("unknown field {key:?}: valid fields are {known}")),
        }
    }
}

/// Splits at commas outside double quotes, and removes the quotes.
fn split(text: &str) -> anyhow::Result<Vec<String>> {
    let mut fields = vec![String::new()];
    let mut quoted = false;
    for character in text.chars() {
        match character {
            '"' => quoted = !quoted,
            ',' if !quoted => fields.push(String::new()),
            other => fields
                .last_mut()
                .expect("there is always a last field")
                .push(other),
        }
    }
    if quoted {
        bail!("{text:?} has an unclosed quote");
    }
    Ok(fields)
}
