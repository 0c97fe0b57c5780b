//! Tests of completion without a cluster: subcommands, options, enumerated values and files.
//!
//! The last word of each command line is the text at the cursor. The results `:files` and `:folders` are not
//! candidates, but directives that make the shell complete paths itself.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{Command, CommandFactory as _};

use crate::cli::Cli;
use crate::complete::value_source::{self, ValueSource};
use crate::complete::{CompletionEnv, CompletionTimeouts, complete};

/// Ids of arguments that take free-form values and so have no candidates, such as numbers, labels and new
/// names.
const FREE_FORM_ARGS: &[&str] = &[
    "ack_timeout",
    "action",
    "address",
    "address_pool",
    "address_pool_prefix",
    "admin",
    "advertise",
    "after",
    "allow",
    "before",
    "bucket",
    "bypass_firewall_add",
    "bypass_firewall_rm",
    "cert_expiry",
    "cluster_id",
    "cluster_keep",
    "cluster_schedule",
    "command",
    "constraint_add",
    "constraint_rm",
    "content_history_limit",
    "crash_timeout",
    "data_on",
    "directory",
    "disallow",
    "dispatcher_heartbeat",
    "driver",
    "email",
    "endpoint",
    "engine_grace",
    "evictions_per_minute",
    "expires",
    "filters",
    "format",
    "from",
    "gateway",
    "grep",
    "heartbeat_misses",
    "host",
    "hosts",
    "http_port",
    "https_port",
    "id",
    "if_revision",
    "ingress_subnet",
    "keep",
    "label_add",
    "label_rm",
    "labels",
    "log_driver",
    "log_opt",
    "manager",
    "min_age",
    "min_duration",
    "name",
    "object",
    "options",
    "overlay_subnet",
    "port",
    "ports",
    "profiles",
    "rebalance_after",
    "recipient",
    "region",
    "reserve_cpu",
    "reserve_memory",
    "revision",
    "revision_history_limit",
    "run",
    "secret_files",
    "shared",
    "since",
    "source",
    "status",
    "subnet",
    "tail",
    "task_history_limit",
    "template_driver",
    "time_zone",
    "timeout",
    "to",
    "token",
    "proxy_protocol_add",
    "proxy_protocol_rm",
    "trusted_proxy_add",
    "trusted_proxy_rm",
    "until",
    "url",
    "username",
    "valid",
    "words",
    "workloads",
];

/// Returns the candidates for a command line, without their descriptions.
fn candidates(line: &[&str]) -> Vec<String> {
    let offline = CompletionEnv {
        contexts: None,
        host: None,
        timeouts: CompletionTimeouts {
            connect: Duration::ZERO,
            total: Duration::ZERO,
        },
    };
    let words: Vec<String> = line.iter().map(|word| (*word).to_owned()).collect();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let output = runtime.block_on(complete(Cli::command(), &words, &offline));
    let word = |line: &str| line.split('\t').next().unwrap_or_default().to_owned();
    output.lines().map(word).collect()
}

#[test]
fn commands_are_offered_and_hidden_ones_are_not() {
    assert_eq!(candidates(&["se"]), ["service", "secret"]);
    let all = candidates(&[""]);
    assert!(all.contains(&"completion".to_owned()), "{all:?}");
    assert!(!all.contains(&"__complete".to_owned()), "{all:?}");
    assert_eq!(candidates(&["stack", "d"]), ["deploy", "diff"]);
    assert_eq!(candidates(&["help", "stack", "depl"]), ["deploy"]);
}

#[test]
fn options_are_offered_once_unless_repeatable() {
    assert_eq!(candidates(&["--h"]), ["--host", "--help"]);
    assert_eq!(candidates(&["service", "ls", "--fo"]), ["--format"]);
    assert!(candidates(&["service", "ls", "--format", "json", "--fo"]).is_empty());
    assert_eq!(
        candidates(&["service", "ls", "-f", "name=a", "--fi"]),
        ["--filter"]
    );
    assert!(candidates(&["service", "rm", "-"]).contains(&"-d".to_owned()));
    // Global options are also completed after a subcommand.
    assert_eq!(candidates(&["service", "ls", "--cont"]), ["--context"]);
    // Unsupported options are hidden from completion, as they are from the help.
    assert!(candidates(&["service", "create", "--cred"]).is_empty());
}

#[test]
fn possible_values_are_offered() {
    assert_eq!(candidates(&["cluster", "join-token", "w"]), ["worker"]);
    assert_eq!(
        candidates(&["node", "update", "--availability", ""]),
        ["active", "pause", "drain"]
    );
    assert_eq!(candidates(&["service", "ls", "--format=j"]), ["--format=json"]);
    assert_eq!(candidates(&["completion", ""]), ["bash", "zsh", "fish"]);
}

#[test]
fn files_are_left_to_the_shell() {
    for line in [
        &["stack", "deploy", "-c", ""] as &[&str],
        &["stack", "check", "-c", "a.yaml", "-c", "x"],
        &["stack", "up", "--compose-file=dep"],
        &["stack", "config", "--env-file", ""],
        &["secret", "create", "--label", "a=b", "password", ""],
        &["service", "create", "--env-file", ""],
    ] {
        assert_eq!(candidates(line), [":files"], "{line:?}");
    }
    assert_eq!(
        candidates(&["stack", "check", "--project-directory", ""]),
        [":folders"]
    );
}

#[test]
fn container_arguments_are_not_completed() {
    assert!(candidates(&["service", "create", "nginx:1.27", "--na"]).is_empty());
    assert!(candidates(&["service", "create", "--", "--na"]).is_empty());
    assert_eq!(candidates(&["service", "create", "--na"]), ["--name"]);
    // An option's value is never parsed as a subcommand, even if the name matches.
    assert_eq!(candidates(&["--host", "service", "sta"]), ["stack"]);
    assert_eq!(
        candidates(&["service", "update", "--args", "--image", "--imag"]),
        ["--image"]
    );
}

/// Calls `visitor` with the subcommand path and each argument of `command`, recursing into its visible
/// subcommands.
fn visit<'a>(command: &'a Command, path: &[&'a str], visitor: &mut impl FnMut(&[&str], &clap::Arg)) {
    for arg in command.get_arguments() {
        visitor(path, arg);
    }
    let visible = command
        .get_subcommands()
        .filter(|subcommand| !subcommand.is_hide_set() && subcommand.get_name() != "help");
    for subcommand in visible {
        let path: Vec<&str> = path.iter().copied().chain([subcommand.get_name()]).collect();
        visit(subcommand, &path, visitor);
    }
}

#[test]
fn every_argument_has_candidates_or_is_free_form() {
    let mut command = Cli::command();
    command.build();
    let (mut uncovered, mut seen_free_form) = (Vec::new(), BTreeSet::<&str>::new());
    visit(&command, &[], &mut |path, arg| {
        let id = arg.get_id().as_str();
        let is_service_flag = crate::flags::supported().any(|(name, _)| name == id);
        seen_free_form.extend(FREE_FORM_ARGS.iter().filter(|free| **free == id));
        let is_free_form = FREE_FORM_ARGS.contains(&id) || is_service_flag;
        let takes_visible_value = arg.get_action().takes_values() && !arg.is_hide_set();
        if takes_visible_value
            && !is_free_form
            && arg.get_possible_values().is_empty()
            && value_source::for_arg(path, arg, Some("shop")) == ValueSource::None
        {
            uncovered.push(format!("{} {id}", path.join(" ")));
        }
    });
    assert!(uncovered.is_empty(), "{uncovered:#?}");
    assert_eq!(
        seen_free_form.len(),
        FREE_FORM_ARGS.len(),
        "FREE_FORM_ARGS lists {FREE_FORM_ARGS:?}, but only {seen_free_form:?} exist"
    );
}
