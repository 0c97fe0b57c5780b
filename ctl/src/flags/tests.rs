//! Tests of the table that defines the flags of `service create` and `service update`. Given its own example
//! value, each flag must either change the spec or be rejected with a reason.

use std::net::{Ipv4Addr, Ipv6Addr};

use clap::Command;
use shoal_proto::object::service::{Protocol, RoutingPreference, ServiceSettings, ServiceSpec, TaskTemplate};
use shoal_proto::spec::backup::BackupMethod;
use shoal_proto::spec::container::{BindRecursion, MountKind};
use shoal_proto::spec::generic::Quantity;

use super::network::publish_rm;
use super::{FlagAction, FlagScope, add_to, all_flags, any_present, applies_to, apply};

fn empty() -> ServiceSpec {
    ServiceSpec {
        name: "web".to_owned(),
        settings: ServiceSettings::default(),
        template: TaskTemplate::default(),
    }
}

/// Applies `args` to an empty spec, as `service create` or `service update` would.
fn parse_flags(scope: FlagScope, args: &[&str]) -> anyhow::Result<ServiceSpec> {
    let mut spec = empty();
    let matches =
        add_to(Command::new("service"), scope).try_get_matches_from([&["service"], args].concat())?;
    apply(&mut spec, &matches, scope)?;
    Ok(spec)
}

/// Returns the other arguments that a flag's example requires.
fn prerequisites(name: &str) -> Vec<&'static str> {
    match name {
        "log-opt" => vec!["--log-driver", "json-file"],
        "error-rate-min-requests" => vec!["--update-strategy", "canary", "--max-error-rate", "5%"],
        "update-steps" | "max-error-rate" => vec!["--update-strategy", "canary"],
        "update-promote-after" | "update-keep-old" | "update-preview-ports" | "update-check" => {
            vec!["--update-strategy", "blue-green"]
        }
        _ if name.starts_with("update-check-") => {
            vec!["--update-strategy", "blue-green", "--update-check", "true"]
        }
        _ if name.starts_with("schedule-") => vec!["--mode", "replicated-job", "--schedule", "@daily"],
        "max-concurrent" | "schedule" => vec!["--mode", "replicated-job"],
        _ => Vec::new(),
    }
}

fn example_arg(name: &str, example: &str) -> Vec<String> {
    vec![format!("--{name}={example}")]
}

#[test]
fn every_create_flag_changes_the_spec_or_is_rejected() {
    // The example of `--env-file` names a file that does not exist, so that flag has its own test.
    for flag in all_flags().filter(|f| applies_to(f, FlagScope::Create) && f.name != "env-file") {
        let flag_args = example_arg(flag.name, flag.example);
        let args: Vec<&str> = prerequisites(flag.name)
            .into_iter()
            .chain(flag_args.iter().map(String::as_str))
            .collect();
        let base = parse_flags(FlagScope::Create, &prerequisites(flag.name)).unwrap();
        match (&flag.action, parse_flags(FlagScope::Create, &args)) {
            (FlagAction::Unsupported(reason), result) => assert!(
                format!("{:#}", result.unwrap_err()).contains(reason),
                "{}",
                flag.name
            ),
            (_, result) => assert_ne!(
                result.unwrap(),
                base,
                "--{} {} changed nothing",
                flag.name,
                flag.example
            ),
        }
    }
}

#[test]
fn every_add_flag_of_update_is_undone_by_its_rm_flag() {
    for add in all_flags().filter(|f| f.name.ends_with("-add") && f.scope == FlagScope::Update) {
        if matches!(add.action, FlagAction::Unsupported(_)) {
            continue;
        }
        let rm_name = add.name.replace("-add", "-rm");
        let rm = all_flags()
            .find(|f| f.name == rm_name)
            .unwrap_or_else(|| panic!("--{} has no --{rm_name}", add.name));
        let mut spec = empty();
        super::apply_one(&mut spec, add, add.example).unwrap();
        assert_ne!(spec, empty(), "--{} changed nothing", add.name);
        super::apply_one(&mut spec, rm, rm.example).unwrap();
        assert_eq!(spec, empty(), "--{rm_name} did not restore the empty spec");
    }
}

#[test]
fn value_names_are_placeholders() {
    let is_allowed = |c: char| c.is_ascii_uppercase() || "=:[]".contains(c);
    for flag in all_flags() {
        assert!(flag.value_name.chars().all(is_allowed), "--{}", flag.name);
        assert_ne!(flag.value_name, flag.example, "--{}", flag.name);
    }
}

#[test]
fn help_shows_value_names_and_examples() {
    let mut command = add_to(Command::new("service"), FlagScope::Update);
    let help = command.render_long_help().to_string();
    let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
    for expected in [
        "--restart-delay <DURATION> Delay before a task is restarted (default 5s) --",
        "--limit-memory <BYTES> Memory limit per task [example: 64m]",
        "--label-add <KEY=VALUE> Set a service label [example: team=blue]",
    ] {
        assert!(help.contains(expected), "{expected:?} is missing from {help}");
    }
}

#[test]
fn removing_a_missing_entry_fails() {
    for rm in
        all_flags().filter(|f| f.name.ends_with("-rm") && !matches!(f.action, FlagAction::Unsupported(_)))
    {
        let error = super::apply_one(&mut empty(), rm, rm.example).expect_err(rm.name);
        assert!(!error.to_string().is_empty(), "--{}", rm.name);
    }
}

#[test]
fn errors_name_the_flag_and_the_valid_values() {
    for (args, expected) in [
        (["--limit-memory", "lots"], "--limit-memory lots"),
        (["--route", "host=a.test"], "port= is required"),
        (["--route", "host=a.test,port=80,basic-auth="], "name a secret"),
        (["--route", "host=a.test,port=80,allow="], "invalid address"),
        (["--max-error-rate", "5%"], "needs --update-strategy"),
        (["--schedule", "@daily"], "only a job"),
        (["--schedule-overlap", "skip"], "needs --schedule"),
        (["--backup", "volume=v,to=t"], "no method"),
        (["--backup", "volume=v,to=t,stop,live"], "several methods"),
        (["--backup", "volume=v,to=t,command="], "is empty"),
        (
            ["--backup", "volume=v,to=t,stop,schedule=0 1,13 * * *"],
            "double quotes",
        ),
        (["--publish", "0"], "1 to 65535"),
        (["--mount", "type=bind,source=rel,target=/x"], "absolute"),
        (["--update-order", "both"], "stop-first or start-first"),
        (["--constraint", "node.role=worker"], "KEY==VALUE"),
        (["--secret", "source=a,colour=red"], "colour"),
    ] {
        let error = format!("{:#}", parse_flags(FlagScope::Create, &args).unwrap_err());
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn gpus_flag_accepts_docker_run_syntax() {
    let gpu_request = |text: &str| {
        let spec = parse_flags(FlagScope::Create, &["--gpus", text]).unwrap();
        spec.template.generic["gpu"].clone()
    };
    assert_eq!(gpu_request("all").quantity, Quantity::All);
    assert_eq!(gpu_request("2").quantity, Quantity::Count(2));
    let specific = |names: &[&str]| Quantity::Specific(names.iter().map(|name| (*name).to_owned()).collect());
    assert_eq!(gpu_request("device=0").quantity, specific(&["0"]));
    assert_eq!(
        gpu_request("device=GPU-1,GPU-2").quantity,
        specific(&["GPU-1", "GPU-2"])
    );
    assert_eq!(gpu_request("\"device=0,1\"").quantity, specific(&["0", "1"]));
    let long = gpu_request("driver=nvidia,count=2,\"capabilities=compute,utility\"");
    assert_eq!(
        (long.quantity, long.driver.as_str()),
        (Quantity::Count(2), "nvidia")
    );
    assert_eq!(long.capabilities, ["compute", "utility"]);
    // `--gpus 0` removes the GPU request and keeps the others.
    let mut spec = parse_flags(
        FlagScope::Create,
        &["--gpus", "all", "--generic-resource", "ssd=1"],
    )
    .unwrap();
    let gpus_flag = all_flags().find(|flag| flag.name == "gpus").unwrap();
    super::apply_one(&mut spec, gpus_flag, "0").unwrap();
    assert_eq!(spec.template.generic.keys().collect::<Vec<_>>(), ["ssd"]);
    for (invalid, expected) in [
        ("some=2", "some"),
        ("-2", "expected a count"),
        ("count=1,device=0", "are mutually exclusive"),
    ] {
        let error = format!(
            "{:#}",
            parse_flags(FlagScope::Create, &["--gpus", invalid]).unwrap_err()
        );
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn detects_an_update_without_flags() {
    let matches = add_to(Command::new("service"), FlagScope::Update)
        .try_get_matches_from(["service"])
        .unwrap();
    assert!(!any_present(&matches, FlagScope::Update));
}

#[test]
fn publish_expands_a_range() {
    let spec = parse_flags(FlagScope::Create, &["-p", "8000-8002:80-82"]).unwrap();
    let published: Vec<u16> = spec
        .settings
        .ingress_ports
        .iter()
        .map(|p| p.published_port)
        .collect();
    assert_eq!(published, [8000, 8001, 8002]);
}

#[test]
fn publish_rm_removes_a_range_and_names_missing_ports() {
    let mut spec = parse_flags(FlagScope::Create, &["-p", "8000-8002:80-82", "-p", "53:53/udp"]).unwrap();
    publish_rm(&mut spec, "80-81").unwrap();
    let remaining: Vec<u16> = spec
        .settings
        .ingress_ports
        .iter()
        .map(|p| p.container_port)
        .collect();
    assert_eq!(remaining, [82, 53]);
    let error = publish_rm(&mut spec, "82-83").unwrap_err().to_string();
    assert!(error.contains("83/tcp"), "{error}");
}

#[test]
fn publish_accepts_host_ip_and_prefer_local() {
    let short = [
        "-p",
        "127.0.0.1:8080:80",
        "-p",
        "0.0.0.0:8081:81/udp",
        "-p",
        "[::]:8082:82",
        "-p",
        "8083:83",
    ];
    let ports = parse_flags(FlagScope::Create, &short)
        .unwrap()
        .settings
        .ingress_ports;
    assert_eq!(ports[0].host_ip, Some([127, 0, 0, 1].into()));
    // An explicit `0.0.0.0` or `::` binds one address family, whereas no address binds both.
    assert_eq!(ports[1].host_ip, Some(Ipv4Addr::UNSPECIFIED.into()));
    assert_eq!(ports[1].protocol, Protocol::Udp);
    assert_eq!(ports[2].host_ip, Some(Ipv6Addr::UNSPECIFIED.into()));
    assert_eq!(ports[3].host_ip, None);
    let long = [
        "--publish",
        "published=8080,target=80,host_ip=10.0.0.1,prefer=local",
    ];
    let ports = parse_flags(FlagScope::Create, &long)
        .unwrap()
        .settings
        .ingress_ports;
    assert_eq!(ports[0].host_ip, Some([10, 0, 0, 1].into()));
    assert_eq!(ports[0].prefer, Some(RoutingPreference::Local));
    for (invalid, expected) in [
        ("host.example:80:80", "not an IP address"),
        ("target=80,prefer=far", "prefer=far"),
        ("target=80,prefer=local,mode=host", "mode=ingress"),
        ("8000-8002:80-81", "different lengths"),
    ] {
        let error = format!(
            "{:#}",
            parse_flags(FlagScope::Create, &["--publish", invalid]).unwrap_err()
        );
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn reads_an_env_file_or_rejects_its_line_endings_or_size() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let read = |text: &str| {
        std::fs::write(file.path(), text).unwrap();
        parse_flags(FlagScope::Create, &["--env-file", file.path().to_str().unwrap()])
    };
    for text in [
        "# colours\nCOLOR=blue\n\nSIZE=big\n",
        "\u{feff}COLOR=blue\r\nSIZE=big\r\n",
    ] {
        assert_eq!(
            read(text).unwrap().template.container.env,
            ["COLOR=blue", "SIZE=big"]
        );
    }
    let error = read("# colours\rCOLOR=blue\r").unwrap_err();
    assert!(
        format!("{error:#}").contains("save it with LF or CRLF"),
        "{error:#}"
    );
    let error = read(&"#".repeat(3 << 20)).unwrap_err();
    assert!(format!("{error:#}").contains("it is too large"), "{error:#}");
}

#[test]
fn image_mount_validates_the_reference() {
    let args = ["--mount=type=image,source=site:2,target=/www,image-subpath=html"];
    let mounts = parse_flags(FlagScope::Create, &args)
        .unwrap()
        .template
        .container
        .mounts;
    let (image, subpath) = ("site:2".to_owned(), "html".to_owned());
    assert_eq!(mounts[0].kind, MountKind::Image { image, subpath });
    let error = parse_flags(FlagScope::Create, &["--mount=type=image,source=Site,target=/www"]).unwrap_err();
    assert!(format!("{error:#}").contains("lowercase"), "{error:#}");
}

#[test]
fn parses_driver_opt_and_bind_recursive() {
    let args = [
        "--network=name=back,driver-opt=com.docker.network.endpoint.ifname=back0",
        "--mount=type=bind,source=/srv,target=/srv,bind-recursive=disabled",
    ];
    let template = parse_flags(FlagScope::Create, &args).unwrap().template;
    let options = &template.networks[0].driver_options;
    assert_eq!(options["com.docker.network.endpoint.ifname"], "back0");
    let MountKind::Bind { recursion, .. } = &template.container.mounts[0].kind else {
        panic!("expected a bind mount");
    };
    assert_eq!(*recursion, BindRecursion::Disabled);
    let invalid = "--mount=type=bind,source=/srv,target=/srv,bind-recursive=no";
    let error = format!("{:#}", parse_flags(FlagScope::Create, &[invalid]).unwrap_err());
    assert!(
        error.contains("expected enabled, disabled, writable or readonly"),
        "{error}"
    );
}

#[test]
fn args_and_ulimits_are_parsed_like_dockers_flags() {
    // Unlike in a Compose file, a backslash in double quotes escapes any character, and a ulimit may be below
    // -1.
    let flags = [r#"--args=echo "a\.b" #c"#, "--ulimit-add=core=-2"];
    let container = parse_flags(FlagScope::Update, &flags).unwrap().template.container;
    assert_eq!(
        container.command,
        Some(["echo", "a.b", "#c"].map(String::from).to_vec())
    );
    assert_eq!((container.ulimits[0].soft, container.ulimits[0].hard), (-2, -2));
}

#[test]
fn reset_clears_only_existing_capabilities() {
    let update = |line: &str| {
        let mut spec = parse_flags(FlagScope::Create, &["--cap-add=sys_time", "--cap-drop=mknod"]).unwrap();
        let command = add_to(Command::new("update"), FlagScope::Update);
        let matches = command.try_get_matches_from(line.split(' ')).unwrap();
        apply(&mut spec, &matches, FlagScope::Update).unwrap();
        let container = spec.template.container;
        [container.cap_add.join(","), container.cap_drop.join(",")]
    };
    assert_eq!(update("update --cap-add=RESET"), ["", "CAP_MKNOD"]);
    assert_eq!(
        update("update --cap-add=net_admin --cap-add=reset --cap-add=kill"),
        ["CAP_NET_ADMIN,CAP_KILL", "CAP_MKNOD"]
    );
    assert_eq!(
        update("update --cap-drop=chown --cap-drop=RESET"),
        ["CAP_SYS_TIME", "CAP_CHOWN"]
    );
}

#[test]
fn publish_rm_takes_the_container_port_in_either_syntax() {
    for text in ["80", "published=8080,target=80"] {
        let mut spec = parse_flags(FlagScope::Create, &["--publish", "8080:80"]).unwrap();
        let error = publish_rm(&mut spec, "8080").unwrap_err().to_string();
        assert!(error.contains("specify the port inside the container"), "{error}");
        publish_rm(&mut spec, text).unwrap();
        assert_eq!(spec.settings.ingress_ports, []);
    }
}

fn update_with(spec: &mut ServiceSpec, line: &str) {
    let command = add_to(Command::new("update").no_binary_name(true), FlagScope::Update);
    let matches = command.try_get_matches_from(line.split(' ')).unwrap();
    apply(spec, &matches, FlagScope::Update).unwrap();
}

#[test]
fn a_route_is_replaced_and_removed_by_host_and_path() {
    let mut spec = empty();
    update_with(
        &mut spec,
        "--route-add a.test:80 --route-add a.test/api:80 --route-add b.test:80",
    );
    update_with(
        &mut spec,
        "--route-rm A.test --route-add host=a.test,path=/api/,port=81,https=false,basic-auth=users,allow=::1,allow=10.0.0.0/8",
    );
    let [api, other] = &spec.settings.routes[..] else {
        panic!("{:?}", spec.settings.routes)
    };
    assert_eq!((api.key(), other.key()), (("a.test", "/api"), ("b.test", "/")));
    assert_eq!(
        (api.port, api.plain_http, api.basic_auth.as_deref()),
        (81, true, Some("users"))
    );
    assert_eq!(api.allow, ["::1", "10.0.0.0/8"]);
}

#[test]
fn a_route_keeps_its_restrictions_until_it_is_removed() {
    let mut spec = empty();
    for (line, password, allow) in [
        (
            "--route-add host=a.test,port=80,basic-auth=users,allow=::1",
            Some("users"),
            "::1",
        ),
        ("--route-add a.test:81", Some("users"), "::1"),
        ("--route-add host=a.test,port=81,allow=::2", Some("users"), "::2"),
        (
            "--route-add host=a.test,port=81,basic-auth=ops",
            Some("ops"),
            "::2",
        ),
        ("--route-add a.test:81 --route-rm a.test", None, ""),
    ] {
        update_with(&mut spec, line);
        let route = &spec.settings.routes[0];
        assert_eq!(route.basic_auth.as_deref(), password, "{line}");
        assert_eq!(route.allow.concat(), allow, "{line}");
    }
}

#[test]
fn the_error_rate_outlasts_other_release_flags() {
    let mut spec = empty();
    for (line, expected) in [
        ("--update-strategy canary --max-error-rate 5%", Some((50_000, 20))),
        ("--error-rate-min-requests 7", Some((50_000, 7))),
        ("--update-strategy blue-green", Some((50_000, 7))),
        ("--max-error-rate 1%", Some((10_000, 7))),
        ("--max-error-rate none", None),
    ] {
        update_with(&mut spec, line);
        let limit = spec.settings.release.as_ref().unwrap().error_rate;
        assert_eq!(
            limit.map(|limit| (limit.max_ppm, limit.min_requests)),
            expected,
            "{line}"
        );
    }
}

#[test]
fn a_new_cron_expression_keeps_the_rest_of_the_schedule() {
    let mut spec = parse_flags(FlagScope::Create, &["--schedule=@daily", "--mode=global-job"]).unwrap();
    update_with(&mut spec, "--schedule-time-zone Asia/Tokyo --schedule-timeout 1m");
    update_with(&mut spec, "--schedule @hourly --schedule-timeout none");
    let job = spec.settings.schedule.as_ref().unwrap();
    assert_eq!(job.schedule.to_string(), "@hourly (Asia/Tokyo)");
    assert_eq!(job.timeout_ms, None);
    update_with(&mut spec, "--schedule none");
    assert_eq!(spec.settings.schedule, None);
}

#[test]
fn a_backup_replaces_that_of_the_same_volume() {
    let args = [
        "--backup=volume=b,to=t,live",
        "--backup=volume=a,to=t,stop",
        "--backup=volume=a,to=t,command=dump --all,schedule=\"0 1,13 * * *\",time-zone=Asia/Tokyo,keep=3,timeout=1m",
    ];
    let backups = parse_flags(FlagScope::Create, &args).unwrap().settings.backups;
    let [a, b] = &backups[..] else {
        panic!("{backups:?}")
    };
    assert_eq!(
        a.schedule.as_ref().unwrap().to_string(),
        "0 1,13 * * * (Asia/Tokyo)"
    );
    assert_eq!((a.keep, a.timeout_ms), (3, 60_000));
    assert_eq!(
        a.method,
        BackupMethod::Command(shoal_text::values::shell_command("dump --all"))
    );
    assert_eq!((&b.method, &b.schedule), (&BackupMethod::Live, &None));
}
