//! Reads the settings that the Engine's API does not report from the command line and the configuration file of
//! `dockerd`.

use serde_json::Value;

/// File that holds the Engine's process id.
pub(crate) const ENGINE_PID: &str = "/run/docker.pid";
/// The Engine's default configuration file.
const ENGINE_CONFIG: &str = "/etc/docker/daemon.json";

/// The command line and the configuration file of `dockerd`.
pub(crate) struct DockerdSettings {
    command_line: String,
    /// Null if the file is missing or invalid.
    pub(crate) config: Value,
}

impl DockerdSettings {
    /// Reads the settings with `read`, which returns the content of an absolute path, or an empty string.
    pub(crate) fn read(read: impl Fn(&str) -> String) -> Self {
        let pid = read(ENGINE_PID).trim().parse::<u32>();
        let command_line = pid.map(|pid| read(&format!("/proc/{pid}/cmdline")));
        let mut settings = Self {
            command_line: command_line.unwrap_or_default(),
            config: Value::Null,
        };
        let config = read(settings.flag("--config-file").pop().unwrap_or(ENGINE_CONFIG));
        settings.config = serde_json::from_str(&config).unwrap_or_default();
        settings
    }

    /// Returns the values of a flag, each up to its first `=`.
    pub(crate) fn flag(&self, name: &str) -> Vec<&str> {
        let words: Vec<&str> = self.command_line.split(['\0', '=']).collect();
        let pairs = words.windows(2).filter(|pair| pair[0] == name);
        pairs.map(|pair| pair[1]).collect()
    }
}
