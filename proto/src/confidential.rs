//! The values in a specification that often hold a password: variables, the options of drivers, the arguments of
//! commands, and the headers that a route sets. The managers hide them from viewers, and the dashboard from the screen.

use std::collections::BTreeMap;

use crate::object::service::{Service, ServiceSettings, ServiceSpec, TaskTemplate};
use crate::object::stack::{Stack, StackRevision};
use crate::spec::backup::BackupMethod;
use crate::spec::container::MountKind;
use crate::spec::route::Route;

/// Computes a number from a name and a value, with a key that the reader does not know. It takes the place of the
/// value, so that a comparison of two revisions still shows what changed.
pub type Fingerprint<'a> = &'a dyn Fn(&str, &str) -> String;

/// An object with confidential values.
pub trait Confidential {
    /// Replaces each confidential value with `<hidden FINGERPRINT>`.
    fn hide_values(&mut self, fingerprint: Fingerprint<'_>);
}

impl Confidential for TaskTemplate {
    fn hide_values(&mut self, fingerprint: Fingerprint<'_>) {
        let container = &mut self.container;
        hide_variables(&mut container.env, fingerprint);
        for hook in container
            .hooks
            .post_start
            .iter_mut()
            .chain(&mut container.hooks.pre_stop)
        {
            hide_variables(&mut hook.env, fingerprint);
            hide_arguments(&mut hook.argv, fingerprint);
        }
        let check = container.health.iter_mut().map(|check| &mut check.test);
        for command in check
            .chain(&mut container.entrypoint)
            .chain(&mut container.command)
        {
            hide_arguments(command, fingerprint);
        }
        for mount in &mut container.mounts {
            if let MountKind::Volume { driver_options, .. } = &mut mount.kind {
                hide_options(driver_options, fingerprint);
            }
        }
        if let Some(driver) = &mut self.log_driver {
            hide_options(&mut driver.options, fingerprint);
        }
    }
}

impl Confidential for ServiceSettings {
    fn hide_values(&mut self, fingerprint: Fingerprint<'_>) {
        self.routes
            .iter_mut()
            .for_each(|route| route.hide_values(fingerprint));
        for backup in &mut self.backups {
            if let BackupMethod::Command(command) = &mut backup.method {
                hide_arguments(command, fingerprint);
            }
        }
        if let Some(check) = self.release.as_mut().and_then(|policy| policy.check.as_mut()) {
            hide_arguments(&mut check.command, fingerprint);
        }
    }
}

impl Confidential for Route {
    /// Every client receives the response headers, so they stay.
    fn hide_values(&mut self, fingerprint: Fingerprint<'_>) {
        for edit in &mut self.request_headers {
            edit.value = edit
                .value
                .as_ref()
                .map(|value| hidden(&edit.name, value, fingerprint));
        }
    }
}

impl Confidential for ServiceSpec {
    fn hide_values(&mut self, fingerprint: Fingerprint<'_>) {
        self.settings.hide_values(fingerprint);
        self.template.hide_values(fingerprint);
    }
}

impl Confidential for Service {
    fn hide_values(&mut self, fingerprint: Fingerprint<'_>) {
        self.settings.hide_values(fingerprint);
        for settings in self
            .previous_settings
            .iter_mut()
            .chain(&mut self.rollback_settings)
        {
            settings.hide_values(fingerprint);
        }
        if let Some(check) = self
            .release
            .as_mut()
            .and_then(|release| release.policy.check.as_mut())
        {
            hide_arguments(&mut check.command, fingerprint);
        }
    }
}

impl Confidential for StackRevision {
    fn hide_values(&mut self, fingerprint: Fingerprint<'_>) {
        self.settings
            .values_mut()
            .for_each(|settings| settings.hide_values(fingerprint));
    }
}

impl Confidential for Stack {
    fn hide_values(&mut self, fingerprint: Fingerprint<'_>) {
        self.revisions
            .iter_mut()
            .for_each(|revision| revision.hide_values(fingerprint));
    }
}

fn hidden(name: &str, value: &str, fingerprint: Fingerprint<'_>) -> String {
    format!("<hidden {:.8}>", fingerprint(name, value))
}

fn hide_variables(variables: &mut [String], fingerprint: Fingerprint<'_>) {
    for variable in variables {
        if let Some((name, value)) = variable.split_once('=') {
            *variable = format!("{name}={}", hidden(name, value, fingerprint));
        }
    }
}

fn hide_options(options: &mut BTreeMap<String, String>, fingerprint: Fingerprint<'_>) {
    for (name, value) in options {
        *value = hidden(name, value, fingerprint);
    }
}

/// Keeps the first word if it looks like the name of a program, and not like an option or a script.
fn hide_arguments(command: &mut Vec<String>, fingerprint: Fingerprint<'_>) {
    let is_program = |word: &String| !word.starts_with('-') && !word.contains([' ', '\t', '\n', '=', ':']);
    let arguments = command.split_off(usize::from(command.first().is_some_and(is_program)));
    if !arguments.is_empty() {
        command.push(hidden("", &arguments.join("\0"), fingerprint));
    }
}

#[cfg(test)]
mod tests {
    use super::{Confidential as _, hide_arguments};
    use crate::object::service::TaskTemplate;
    use crate::spec::container::HealthCheck;

    fn words(text: &str) -> Vec<String> {
        text.split(',').map(str::to_owned).collect()
    }

    fn length(_: &str, value: &str) -> String {
        value.len().to_string()
    }

    #[test]
    fn command_keeps_only_its_program() {
        for (command, shown) in [
            ("redis-server,--requirepass,hunter2", "redis-server,<hidden 21>"),
            ("--password=hunter2", "<hidden 18>"),
            ("mysql -phunter2", "<hidden 15>"),
            ("redis://:hunter2@db", "<hidden 19>"),
            ("NONE", "NONE"),
        ] {
            let mut command = words(command);
            hide_arguments(&mut command, &length);
            assert_eq!(command, words(shown));
        }
    }

    #[test]
    fn template_keeps_no_password() {
        let mut template = TaskTemplate::default();
        let container = &mut template.container;
        container.env = words("KEY=hunter2");
        container.entrypoint = Some(words("sh,-c,run hunter2"));
        container.command = Some(words("serve,hunter2"));
        container.health = Some(HealthCheck {
            test: words("CMD-SHELL,ping -a hunter2"),
            ..HealthCheck::default()
        });
        template.hide_values(&length);
        let text = format!("{template:?}");
        assert!(
            text.contains("KEY=<hidden 7>") && !text.contains("hunter2"),
            "{text}"
        );
    }
}
