//! Groups the commands in `shoal --help`. clap has headings only for options.

use std::fmt::Write as _;

use clap::Command;

/// The daily commands come first.
const GROUPS: [(&str, &[&str]); 6] = [
    (
        "Daily commands",
        &["deploy", "down", "restart", "ps", "logs", "ui"],
    ),
    (
        "Debugging commands",
        &["why", "exec", "port-forward", "cp", "run", "top", "events"],
    ),
    (
        "Application commands",
        &[
            "stack", "service", "job", "secret", "config", "volume", "backup", "network", "route", "cert",
        ],
    ),
    (
        "Cluster commands",
        &[
            "cluster",
            "node",
            "ingress",
            "registry",
            "notify",
            "simulate",
            "rebalance",
            "migrate",
        ],
    ),
    ("Access commands", &["context", "operator", "audit", "docker-api"]),
    ("Other commands", &["version", "completion"]),
];

pub(super) fn group(command: Command) -> Command {
    let (heading, literal) = (
        command.get_styles().get_header(),
        command.get_styles().get_literal(),
    );
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in GROUPS {
        writeln!(template, "\n{heading}{title}:{heading:#}").ok();
        for subcommand in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let (name, about) = (
                subcommand.get_name(),
                subcommand.get_about().cloned().unwrap_or_default(),
            );
            let alias = subcommand
                .get_visible_aliases()
                .next()
                .map(|alias| format!(" [alias: {alias}]"));
            writeln!(
                template,
                "  {literal}{name:<12}{literal:#}  {about}{}",
                alias.unwrap_or_default()
            )
            .ok();
        }
    }
    write!(template, "\n{heading}Options:{heading:#}\n{{options}}\n\nIn a project's directory, its services need no stack prefix.").ok();
    command.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    #[test]
    fn every_command_is_in_one_group() {
        let command = crate::cli::Cli::command();
        let visible = command.get_subcommands().filter(|command| !command.is_hide_set());
        let mut names = Vec::from_iter(visible.map(clap::Command::get_name));
        let mut grouped = super::GROUPS.map(|(_, names)| names).concat();
        names.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, names);
    }
}
