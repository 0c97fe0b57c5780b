//! Tests each field of the container spec by its effect inside the container.
//!
//! The script of each test runs in `bed::IMAGE`, as slot 3 of the service `web` on the node `h1`. A closure
//! changes the task template `t`, which holds the container's settings, first. The image has the user `user1`
//! (1001:1002), the variable `FROM_IMAGE=yes` and the default command `echo "image command"`.
//!
//! `shared()` is a private Docker Engine that all tests use, and `plan` converts a task into the Engine
//! configuration of its container.

use shoal_proto::object::service::{HostPort, NetworkTarget, Protocol, TaskNetwork, TaskTemplate};
use shoal_proto::spec::container::{Device, DnsConfig, LogDriver, Ulimit};
use shoal_proto::spec::engine::{EngineOptions, IpcMode, NamespaceMode};
use shoal_proto::spec::generic;

use serde_json::json;
use shoal_agent::engine::{ContainerState, DeviceRequest, Engine as _, EngineError};
use shoal_agent::task::generic_resources::ResourceSources;
use shoal_agent::task::plan::{Networks, plan};

use crate::bed::{block_on, shared, shell, shell_with, test_node_info};

/// Runs `script` with a modified task template and asserts that its trimmed output equals `expected`.
pub(crate) fn assert_output(script: &str, change: impl FnOnce(&mut TaskTemplate), expected: &str) {
    let (seen, output) = shared().run(&shell_with(script, change));
    assert_eq!(
        output.trim(),
        expected,
        "exit {:?} {}",
        seen.exit_code,
        seen.error
    );
}

pub(crate) fn strings(list: &[&str]) -> Vec<String> {
    list.iter().map(|text| (*text).to_owned()).collect()
}

#[test]
fn applies_entrypoint_and_command() {
    assert_output("", |t| t.container.command = None, "image command");
    assert_output(
        "",
        |t| t.container.command = Some(strings(&["echo", "mine"])),
        "mine",
    );
    let both = |t: &mut TaskTemplate| {
        t.container.entrypoint = Some(strings(&["echo", "from"]));
        t.container.command = Some(strings(&["entry", "point"]));
    };
    assert_output("", both, "from entry point");
}

#[test]
fn explains_a_command_that_the_kernel_cannot_execute() {
    const JUNK_IMAGE: &str = "shoal-test/junk:1";
    let bed = shared();
    std::fs::write(bed.dir.join("junk"), "not a program\n").expect("file");
    let packed = std::process::Command::new("tar")
        .args(["--mode=755", "-cf", "junk.tar", "junk"])
        .current_dir(&bed.dir)
        .status();
    assert!(packed.expect("tar").success());
    bed.docker(&["import", &bed.dir.join("junk.tar").to_string_lossy(), JUNK_IMAGE]);
    let (seen, output) = bed.run(&shell_with("", |t| {
        JUNK_IMAGE.clone_into(&mut t.container.image);
        t.container.command = Some(strings(&["/junk"]));
    }));
    assert!(
        seen.is_unexecutable && seen.error.starts_with("exec format error: the command is not"),
        "{seen:?}: {output}"
    );
    assert_eq!(bed.run(&shell("echo failed; exit 1")).0.error, "");
}

#[test]
fn expands_and_unsets_environment_variables() {
    // A name without a value unsets the image's variable.
    let env = |t: &mut TaskTemplate| {
        t.container.env = strings(&[
            "A=1=2",
            "NODE={{.Node.Hostname}}.{{.Service.Name}}.{{.Task.Slot}}",
            "FROM_IMAGE",
        ]);
    };
    assert_output("echo $A $NODE [$FROM_IMAGE]", env, "1=2 h1.web.3 []");
    assert_output("echo $FROM_IMAGE", |_| {}, "yes");
}

#[test]
fn applies_hostname_workdir_user_and_groups() {
    assert_output(
        "hostname",
        |t| t.container.hostname = Some("{{.Node.Hostname}}-{{.Task.Slot}}".to_owned()),
        "h1-3",
    );
    assert_output("pwd", |t| t.container.dir = Some("/data".to_owned()), "/data");
    let user = |t: &mut TaskTemplate| {
        t.container.user = Some("user1".to_owned());
        t.container.groups = strings(&["4242"]);
    };
    assert_output("id -u; id -g; id -G", user, "1001\n1002\n1002 4242");
    let pair = |t: &mut TaskTemplate| t.container.user = Some("7:8".to_owned());
    assert_output("id -u; id -g", pair, "7\n8");
}

#[test]
fn applies_tty_and_open_stdin() {
    assert_output(
        "tty; [ -t 1 ] && echo terminal",
        |t| t.container.tty = true,
        "/dev/pts/0\r\nterminal",
    );
    assert_output("[ -t 1 ] || echo plain", |_| {}, "plain");
    // With `open_stdin`, `cat` blocks until `timeout` terminates it (143). Without, stdin is at EOF at once.
    assert_output(
        "exec 2>/dev/null; timeout 1 cat; echo $?",
        |t| t.container.open_stdin = true,
        "143",
    );
    assert_output("timeout 1 cat; echo $?", |_| {}, "0");
}

#[test]
fn init_option_runs_docker_init_as_pid_1() {
    assert_output(
        "cat /proc/1/comm; true",
        |t| t.container.init = Some(true),
        "docker-init",
    );
    assert_output("cat /proc/1/comm; true", |t| t.container.init = Some(false), "sh");
}

#[test]
fn applies_stop_signal_and_grace_period() {
    let script = "trap 'echo got usr1; exit 7' USR1; echo up; while :; do sleep 0.1; done";
    let graceful = shell_with(script, |t| {
        t.container.stop_signal = Some("SIGUSR1".to_owned());
        t.container.stop_grace_ms = Some(20_000);
    });
    // This task ignores SIGTERM, so it is killed after the grace period and exits with code 137.
    let ignoring = shell_with("trap '' TERM; echo up; while :; do sleep 0.1; done", |_| {});
    for (assigned, grace_ms, code, expected_output) in
        [(graceful, 20_000, 7, "got usr1"), (ignoring, 1_000, 137, "up")]
    {
        let bed = shared();
        block_on(async {
            let spec = plan(&assigned, &Networks::new(), &test_node_info()).expect("plan");
            let id = bed.engine.create(&spec).await.expect("create");
            bed.engine.start(&id).await.expect("start");
            while !bed.output(&id).await.contains("up") {
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
            bed.engine.stop(&id, grace_ms).await.expect("stop");
            let seen = bed.engine.inspect(&id).await.expect("inspect").expect("there");
            assert_eq!((seen.state, seen.exit_code), (ContainerState::Exited, Some(code)));
            assert!(bed.output(&id).await.contains(expected_output));
            bed.engine
                .stop(&id, grace_ms)
                .await
                .expect("a second stop is fine");
            bed.engine.remove(&id).await.expect("remove");
            bed.engine.remove(&id).await.expect("a second removal is fine");
        });
    }
}

#[test]
fn applies_memory_cpu_and_pid_limits() {
    let change = |t: &mut TaskTemplate| {
        t.resources.limits.memory_bytes = 64 << 20;
        t.resources.limits.nano_cpus = 500_000_000;
        t.resources.limits.pids = 77;
        t.resources.reservations.memory_bytes = 32 << 20;
    };
    // Print the memory, CPU and PID limits, each from its cgroup v1 or v2 file.
    let script = "cat /sys/fs/cgroup/memory/memory.limit_in_bytes /sys/fs/cgroup/memory.max 2>/dev/null; \
                  cat /sys/fs/cgroup/cpu/cpu.cfs_quota_us 2>/dev/null; cut -d' ' -f1 /sys/fs/cgroup/cpu.max 2>/dev/null; \
                  cat /sys/fs/cgroup/pids/pids.max /sys/fs/cgroup/pids.max 2>/dev/null";
    // Half a CPU is a quota of 50,000 microseconds in each period of 100,000.
    assert_output(script, change, "67108864\n50000\n77");
    // Read the reservation from the Engine, because newer kernels accept the cgroup v1 soft limit but do not
    // store it.
    let container_plan = plan(&shell_with("", change), &Networks::new(), &test_node_info()).expect("plan");
    let id = block_on(shared().engine.create(&container_plan)).expect("create");
    let reserved = shared().docker(&["inspect", "--format", "{{.HostConfig.MemoryReservation}}", &id]);
    assert_eq!(reserved, "33554432");
    block_on(shared().engine.remove(&id)).expect("remove");
    // The Engine sets `oom_killed` only if the `oom` event precedes the exit, so the shell must outlive the event.
    let script = "tail /dev/zero; code=$?; sleep 3; exit $code";
    let oom_task = shell_with(script, |t| t.resources.limits.memory_bytes = 16 << 20);
    let (seen, _) = shared().run(&oom_task);
    assert_eq!((seen.exit_code, seen.oom_killed), (Some(137), true));
}

#[test]
fn applies_capabilities_and_security_options() {
    let effective_capabilities = "grep CapEff /proc/self/status | cut -f2";
    assert_output(
        effective_capabilities,
        |t| t.container.cap_drop = strings(&["ALL"]),
        "0000000000000000",
    );
    let only_net_admin = |t: &mut TaskTemplate| {
        t.container.cap_drop = strings(&["ALL"]);
        t.container.cap_add = strings(&["NET_ADMIN"]);
    };
    // `NET_ADMIN` is bit 12.
    assert_output(effective_capabilities, only_net_admin, "0000000000001000");
    assert_output(
        "grep NoNewPrivs /proc/self/status | cut -f2",
        |t| {
            t.container.security_opt = strings(&["no-new-privileges"]);
        },
        "1",
    );
    // Mode 2 means that a seccomp filter is active, and 0 that none is.
    let seccomp = "grep ^Seccomp: /proc/self/status | cut -f2";
    assert_output(seccomp, |_| {}, "2");
    let unconfined = |t: &mut TaskTemplate| t.container.security_opt = strings(&["seccomp=unconfined"]);
    assert_output(seccomp, unconfined, "0");
    // The Engine masks paths under `/proc` by mounting over them.
    let count_masked_paths = "grep -c ' /proc/' /proc/self/mountinfo";
    let unmask_paths = |t: &mut TaskTemplate| t.container.security_opt = strings(&["systempaths=unconfined"]);
    assert_output(count_masked_paths, unmask_paths, "0");
    assert_output(
        "mount -t tmpfs x /tmp 2>/dev/null || echo may not",
        |_| {},
        "may not",
    );
}

#[test]
fn privileged_container_gets_the_host_capabilities() {
    let bed = shared();
    let assigned = shell_with("mount -t tmpfs x /tmp && echo may mount", |t| {
        t.container.privileged = true
    });
    let container_plan = plan(&assigned, &Networks::new(), &test_node_info()).expect("plan");
    let id = block_on(bed.engine.create(&container_plan)).expect("create");
    let last_capability = std::fs::read_to_string("/proc/sys/kernel/cap_last_cap")
        .expect("capabilities")
        .trim()
        .parse::<u32>();
    let full_mask = format!("{:016x}", (1_u64 << (last_capability.expect("a number") + 1)) - 1);
    let host_status = std::fs::read_to_string("/proc/self/status").expect("status");
    let started = block_on(bed.engine.start(&id));
    let host_has_all = host_status
        .lines()
        .any(|line| line.starts_with("CapBnd") && line.ends_with(&full_mask));
    // Newer Engines grant only the capabilities that the host has.
    if host_has_all || started.is_ok() {
        started.expect("start");
        block_on(bed.wait_for(&id, |seen| seen.state == ContainerState::Exited));
        assert_eq!(block_on(bed.output(&id)).trim(), "may mount");
    } else {
        // A host that lacks a capability cannot grant all of them. The Engine's error proves that privileged
        // mode was requested.
        let error = started.expect_err("the host lacks some capabilities");
        assert!(error.to_string().contains("caps"), "{error}");
    }
    block_on(bed.engine.remove(&id)).expect("remove");
}

#[test]
fn applies_ulimits_sysctls_devices_shm_and_oom_score() {
    let limit = Ulimit {
        name: "nofile".to_owned(),
        soft: 1000,
        hard: 2000,
    };
    assert_output(
        "ulimit -Sn; ulimit -Hn",
        |t| t.container.ulimits = vec![limit],
        "1000\n2000",
    );
    let key = "net.core.somaxconn".to_owned();
    assert_output(
        "cat /proc/sys/net/core/somaxconn",
        |t| drop(t.container.sysctls.insert(key, "777".to_owned())),
        "777",
    );
    let device = Device {
        host: "/dev/null".to_owned(),
        container: "/dev/mine".to_owned(),
        permissions: String::new(),
    };
    assert_output(
        "[ -c /dev/mine ] && echo x > /dev/mine && echo ok",
        |t| t.container.devices = vec![device],
        "ok",
    );
    // Opening the device is enough to trigger the device cgroup check, so no data is written.
    for (permissions, expected) in [("rw", "may write"), ("r", "may not")] {
        let device = Device {
            host: "/dev/kmsg".to_owned(),
            container: "/dev/log-device".to_owned(),
            permissions: permissions.to_owned(),
        };
        assert_output(
            "( : >> /dev/log-device ) 2>/dev/null && echo may write || echo may not",
            |t| t.container.devices = vec![device],
            expected,
        );
    }
    assert_output(
        "df -k /dev/shm | tail -1 | awk '{print $2}'",
        |t| t.container.shm_bytes = Some(8 << 20),
        "8192",
    );
    assert_output(
        "cat /proc/self/oom_score_adj",
        |t| t.container.oom_score_adj = Some(321),
        "321",
    );
}

#[test]
fn applies_extra_hosts_and_dns_config() {
    let hosts = |t: &mut TaskTemplate| t.container.hosts = strings(&["10.1.2.3 alpha beta"]);
    assert_output("grep -c -E '10.1.2.3.*(alpha|beta)' /etc/hosts", hosts, "2");
    let dns = DnsConfig {
        nameservers: strings(&["10.9.9.9"]),
        search: strings(&["example.test"]),
        options: strings(&["ndots:3"]),
    };
    let script = "grep -E '^(nameserver|search|options)' /etc/resolv.conf | sort";
    assert_output(
        script,
        |t| t.container.dns = dns,
        "nameserver 10.9.9.9\noptions ndots:3\nsearch example.test",
    );
}

#[test]
fn container_has_shoal_swarm_and_user_labels() {
    let assigned = shell_with("true", |t| {
        drop(t.container.labels.insert("mine".to_owned(), "1".to_owned()))
    });
    let container_plan = plan(&assigned, &Networks::new(), &test_node_info()).expect("plan");
    let bed = shared();
    let id = block_on(bed.engine.create(&container_plan)).expect("create");
    let labels = bed.docker(&["inspect", "-f", "{{json .Config.Labels}}", &id]);
    let labels: serde_json::Value = serde_json::from_str(&labels).expect("JSON");
    for (name, value) in [
        ("mine", "1".to_owned()),
        ("com.docker.swarm.service.name", "web".to_owned()),
        ("com.docker.swarm.task.id", assigned.task.to_string()),
        ("com.docker.swarm.task.name", assigned.task_name()),
        ("com.docker.swarm.node.id", test_node_info().node.to_string()),
        ("io.shoal.cluster", test_node_info().cluster.to_string()),
        ("io.shoal.task", assigned.task.to_string()),
    ] {
        assert_eq!(labels[name], value, "{name}");
    }
    let policy = bed.docker(&["inspect", "-f", "{{.HostConfig.RestartPolicy.Name}}", &id]);
    assert_eq!(policy, "no", "a task is never restarted in place");
    assert_eq!(
        block_on(bed.engine.create(&container_plan)).expect("again"),
        id,
        "a second create finds the first"
    );
    block_on(bed.engine.remove(&id)).expect("remove");
}

#[test]
fn does_not_adopt_a_foreign_container_with_the_same_name() {
    let bed = shared();
    let assigned = shell("true");
    let container_plan = plan(&assigned, &Networks::new(), &test_node_info()).expect("plan");
    let foreign = bed.docker(&["create", "--name", &container_plan.name, crate::bed::IMAGE]);
    let error = block_on(bed.engine.create(&container_plan)).expect_err("the name is taken");
    assert!(
        matches!(&error, EngineError::Conflict(_)) && error.to_string().contains("already in use"),
        "{error}"
    );
    bed.docker(&["rm", &foreign]);
}

#[test]
fn log_size_is_limited_by_default() {
    let bed = shared();
    let config = |assigned| {
        let container_plan = plan(&assigned, &Networks::new(), &test_node_info()).expect("plan");
        let id = block_on(bed.engine.create(&container_plan)).expect("create");
        let text = bed.docker(&[
            "inspect",
            "-f",
            "{{.HostConfig.LogConfig.Type}} {{.HostConfig.LogConfig.Config}}",
            &id,
        ]);
        block_on(bed.engine.remove(&id)).expect("remove");
        text
    };
    assert_eq!(config(shell("true")), "json-file map[max-file:3 max-size:10m]");
    let local = LogDriver {
        name: "local".to_owned(),
        options: [("max-size".to_owned(), "1m".to_owned())].into(),
    };
    assert_eq!(
        config(shell_with("true", |t| t.log_driver = Some(local))),
        "local map[max-size:1m]"
    );
    // The script prints over 100,000 bytes, more than two files of 50 kB hold, so old lines are dropped.
    let small = LogDriver {
        name: "json-file".to_owned(),
        options: [("max-size", "50k"), ("max-file", "2")]
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into(),
    };
    let (_, output) = bed.run(&shell_with("seq 20000; echo last", |t| {
        t.log_driver = Some(small)
    }));
    assert!(
        output.len() < 100_000 && output.trim().ends_with("last"),
        "{} bytes of logs remain",
        output.len()
    );
}

#[test]
fn applies_host_and_none_network_modes() {
    let attach_to = |network| move |t: &mut TaskTemplate| t.networks = vec![TaskNetwork::new(network)];
    assert_output(
        "ls /sys/class/net | grep -c docker0",
        attach_to(NetworkTarget::Host),
        "1",
    );
    assert_output("ls /sys/class/net", attach_to(NetworkTarget::None), "lo");
}

#[test]
fn ports_in_host_mode_are_published_by_the_engine() {
    let port = |protocol, container_port, published_port| HostPort {
        protocol,
        container_port,
        published_port,
        host_ip: None,
    };
    let ports = vec![port(Protocol::Tcp, 80, 8_099), port(Protocol::Udp, 53, 0)];
    let serve = "echo published > /tmp/index.html; exec httpd -f -h /tmp -p 80";
    let assigned = shell_with(serve, |t| t.host_ports = ports);
    let container_plan = plan(&assigned, &Networks::new(), &test_node_info()).expect("plan");
    let bed = shared();
    block_on(async {
        let id = bed.engine.create(&container_plan).await.expect("create");
        bed.engine.start(&id).await.expect("start");
        let seen = bed.wait_for(&id, |seen| seen.host_ports.len() == 2).await;
        assert!(seen.host_ports.contains(&(80, 8_099)), "{:?}", seen.host_ports);
        assert!(
            seen.host_ports
                .iter()
                .any(|(inside, outside)| *inside == 53 && *outside > 1_024)
        );
        let fetch = "until wget -q -O - http://127.0.0.1:8099/; do sleep 0.1; done";
        let response = bed.docker(&[
            "run",
            "--rm",
            "--network",
            "host",
            crate::bed::IMAGE,
            "sh",
            "-c",
            fetch,
        ]);
        assert_eq!(response, "published");
        bed.engine.remove(&id).await.expect("remove");
    });
}

/// Checks the options in `EngineOptions` by what the Engine has stored for the container. The Engine drops
/// options that its kernel does not support, and `create` warns about them.
#[test]
fn engine_options_reach_the_engine() {
    let bed = shared();
    let host_config = |change: &dyn Fn(&mut EngineOptions)| {
        let assigned = shell_with("true", |t| {
            t.resources.limits.memory_bytes = 64 << 20;
            change(&mut t.container.engine);
        });
        let container_plan = plan(&assigned, &Networks::new(), &test_node_info()).expect("plan");
        let id = block_on(bed.engine.create(&container_plan)).expect("create");
        let text = bed.docker(&["inspect", "-f", "{{json .HostConfig}}", &id]);
        block_on(bed.engine.remove(&id)).expect("remove");
        serde_json::from_str::<serde_json::Value>(&text).expect("JSON")
    };
    let host_modes = host_config(&|options| {
        options.ipc = IpcMode::Host;
        (options.pid, options.uts) = (NamespaceMode::Host, NamespaceMode::Host);
        (options.users, options.cgroup) = (NamespaceMode::Host, NamespaceMode::Host);
        options.cgroup_parent = "/machines".to_owned();
    });
    let modes = ["IpcMode", "PidMode", "UTSMode", "UsernsMode", "CgroupnsMode"];
    for mode in modes {
        assert_eq!(host_modes[mode], "host", "{mode}");
    }
    assert_eq!(host_modes["CgroupParent"], "/machines");
    let private_modes = host_config(&|options| {
        options.ipc = IpcMode::Shareable;
        (options.pid, options.cgroup) = (NamespaceMode::Private, NamespaceMode::Private);
        options.cpuset = "0".to_owned();
        options.cpu_shares = 512;
        options.memory_swap_bytes = Some(-1);
        options.device_rules = strings(&["c 13:* rmw"]);
        options.runtime = "runc".to_owned();
    });
    for (key, value) in [
        ("IpcMode", json!("shareable")),
        ("PidMode", json!("")),
        ("CgroupnsMode", json!("private")),
        ("CpusetCpus", json!("0")),
        ("CpuShares", json!(512)),
        ("DeviceCgroupRules", json!(["c 13:* rmw"])),
        ("Runtime", json!("runc")),
    ] {
        assert_eq!(private_modes[key], value, "{key}");
    }
}

#[test]
fn applies_pid_and_ipc_namespace_modes() {
    let host = |t: &mut TaskTemplate| t.container.engine.pid = NamespaceMode::Host;
    assert_output("[ $$ -gt 1 ] && echo not the first", host, "not the first");
    assert_output(
        "echo $$",
        |t| t.container.engine.pid = NamespaceMode::Private,
        "1",
    );
    let shm = |t: &mut TaskTemplate| t.container.engine.ipc = IpcMode::None;
    assert_output("df /dev/shm 2>/dev/null | grep -c 'shm$'; true", shm, "0");
}

/// Annotations need API 1.43. An older Engine would silently ignore them.
#[test]
fn annotations_require_api_1_43() {
    let bed = shared();
    let assigned = shell_with("true", |t| {
        let annotations = [("com.example.a".to_owned(), "1".to_owned())];
        t.container.engine.annotations = annotations.into();
    });
    let container_plan = plan(&assigned, &Networks::new(), &test_node_info()).expect("plan");
    match block_on(bed.engine.create(&container_plan)) {
        Ok(id) => {
            let seen = bed.docker(&["inspect", "-f", "{{json .HostConfig.Annotations}}", &id]);
            assert_eq!(seen, r#"{"com.example.a":"1"}"#);
            block_on(bed.engine.remove(&id)).expect("remove");
        }
        Err(error) => assert!(
            error
                .to_string()
                .contains("annotations requires Docker Engine API 1.43"),
            "{error}"
        ),
    }
}

/// The Engine rejects a runtime that the node does not have, and its error becomes the task's message.
#[test]
fn error_names_a_missing_runtime() {
    let bed = shared();
    let assigned = shell_with("true", |t| t.container.engine.runtime = "runsc".to_owned());
    let container_plan = plan(&assigned, &Networks::new(), &test_node_info()).expect("plan");
    let error = block_on(bed.engine.create(&container_plan))
        .expect_err("no such runtime")
        .to_string();
    assert!(error.contains("runsc"), "{error}");
}

/// A container sees the devices that the resources file lists for its GPU, and none of the other GPUs'
/// devices.
#[test]
fn container_gets_only_its_allocated_gpu() {
    let bed = shared();
    let file = bed.dir.join("resources");
    let declarations = "gpu=GPU-1 /dev/null:/dev/first\ngpu=GPU-2 /dev/zero:/dev/second\n";
    std::fs::write(&file, declarations).expect("written");
    let mut task = shell("[ -c /dev/second ] && [ ! -e /dev/first ] && echo $DOCKER_RESOURCE_GPU");
    task.generic_resources = generic::parse("gpu=GPU-2").expect("a valid GPU resource");
    let container_plan = plan(&task, &Networks::new(), &test_node_info()).expect("plan");
    let container_plan = ResourceSources::with_file(file)
        .attach(&task, container_plan)
        .expect("the GPU is declared");
    let (seen, output) = bed.run_plan(&container_plan);
    assert_eq!(output.trim(), "GPU-2", "exit {:?} {}", seen.exit_code, seen.error);
}

/// The tests have no real GPU. The Engine's error about the missing driver proves that the device request was
/// sent.
#[test]
fn error_names_a_missing_device_driver() {
    let bed = shared();
    let mut container_plan = plan(&shell("true"), &Networks::new(), &test_node_info()).expect("plan");
    container_plan.device_requests.push(DeviceRequest {
        driver: "shoal-test".to_owned(),
        ids: strings(&["GPU-1"]),
        capabilities: strings(&["gpu"]),
        ..DeviceRequest::default()
    });
    let error = block_on(async {
        let id = bed.engine.create(&container_plan).await?;
        let started = bed.engine.start(&id).await;
        bed.engine.remove(&id).await?;
        started
    });
    let error = error.expect_err("no such driver").to_string();
    assert!(error.contains("device driver \"shoal-test\""), "{error}");
}

/// Maps each field of the container spec to its test, as `file: test name prefix`. A field without a row
/// fails `every_container_spec_field_has_a_test`.
const FIELD_TESTS: &[(&str, &str)] = &[
    ("hooks", "lifecycle: hooks_run_after_the_start"),
    ("image", "pull: private_registry_requires_valid_credentials"),
    ("image_digest", "pull: pulls_an_image_by_its_digest"),
    ("pull", "pull: does_not_pull_if_the_policy_is_never"),
    ("entrypoint", "container_spec: applies_entrypoint_and_command"),
    ("command", "container_spec: applies_entrypoint_and_command"),
    ("env", "container_spec: expands_and_unsets_environment_variables"),
    (
        "labels",
        "container_spec: container_has_shoal_swarm_and_user_labels",
    ),
    (
        "hostname",
        "container_spec: applies_hostname_workdir_user_and_groups",
    ),
    ("dir", "container_spec: applies_hostname_workdir_user_and_groups"),
    ("user", "container_spec: applies_hostname_workdir_user_and_groups"),
    (
        "groups",
        "container_spec: applies_hostname_workdir_user_and_groups",
    ),
    ("tty", "container_spec: applies_tty_and_open_stdin"),
    ("open_stdin", "container_spec: applies_tty_and_open_stdin"),
    ("read_only", "mounts: tmpfs_is_writable_on_a_read_only_root"),
    ("init", "container_spec: init_option_runs_docker_init_as_pid_1"),
    (
        "stop_signal",
        "container_spec: applies_stop_signal_and_grace_period",
    ),
    (
        "stop_grace_ms",
        "container_spec: applies_stop_signal_and_grace_period",
    ),
    ("health", "health: failures_count_after"),
    ("mounts", "mounts: applies_bind_mount_propagation"),
    (
        "secrets",
        "lifecycle: mounts_secrets_and_configs_and_removes_them_with_the_task",
    ),
    (
        "configs",
        "lifecycle: mounts_secrets_and_configs_and_removes_them_with_the_task",
    ),
    ("hosts", "container_spec: applies_extra_hosts_and_dns_config"),
    ("dns", "container_spec: applies_extra_hosts_and_dns_config"),
    (
        "cap_add",
        "container_spec: applies_capabilities_and_security_options",
    ),
    (
        "cap_drop",
        "container_spec: applies_capabilities_and_security_options",
    ),
    (
        "privileged",
        "container_spec: privileged_container_gets_the_host_capabilities",
    ),
    (
        "security_opt",
        "container_spec: applies_capabilities_and_security_options",
    ),
    (
        "sysctls",
        "container_spec: applies_ulimits_sysctls_devices_shm_and_oom_score",
    ),
    (
        "ulimits",
        "container_spec: applies_ulimits_sysctls_devices_shm_and_oom_score",
    ),
    (
        "devices",
        "container_spec: applies_ulimits_sysctls_devices_shm_and_oom_score",
    ),
    (
        "shm_bytes",
        "container_spec: applies_ulimits_sysctls_devices_shm_and_oom_score",
    ),
    (
        "oom_score_adj",
        "container_spec: applies_ulimits_sysctls_devices_shm_and_oom_score",
    ),
    ("engine", "container_spec: engine_options_reach_the_engine"),
];

#[test]
fn every_container_spec_field_has_a_test() {
    let sources = [
        ("health", include_str!("health.rs")),
        ("container_spec", include_str!("container_spec.rs")),
        ("lifecycle", include_str!("lifecycle.rs")),
        ("mounts", include_str!("mounts.rs")),
        ("pull", include_str!("pull.rs")),
    ];
    let spec = serde_json::to_value(&shell("").template.container).expect("JSON");
    let keys: Vec<&String> = spec.as_object().expect("an object").keys().collect();
    let rows: Vec<&str> = FIELD_TESTS.iter().map(|(key, _)| *key).collect();
    let missing: Vec<_> = keys.iter().filter(|key| !rows.contains(&key.as_str())).collect();
    assert!(missing.is_empty(), "fields without a test: {missing:?}");
    for (key, location) in FIELD_TESTS {
        assert!(
            keys.iter().any(|known| known == key),
            "field {key} no longer exists"
        );
        let (file, test) = location.split_once(": ").expect("file and test");
        let exists = sources
            .iter()
            .any(|(name, text)| *name == file && text.contains(&format!("\nfn {test}")));
        assert!(exists, "{key}: no test {location}");
    }
}
