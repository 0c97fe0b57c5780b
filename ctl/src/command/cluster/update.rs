//! `shoal cluster update`: changes the cluster-wide settings.

use std::time::Duration;

use anyhow::{bail, ensure};
use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use shoal_client::api::{AutolockChange, ChangeWatcher, ClusterClient, ConflictRetry};
use shoal_client::exit::{Exit, ExitError};
use shoal_client::inspect::NANOS_PER_MS;
use shoal_client::session::Session;
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::cluster::{ClusterSpec, HEARTBEAT_PERIOD_DEFAULT_MS, PrivilegedPolicy};
use shoal_proto::object::grant::Grant;
use shoal_proto::object::network::INGRESS_NAME;
use shoal_proto::object::port_set::PortSet;
use shoal_terminal::render::output::print_line;
use shoal_text::escape;
use shoal_text::values::{format_duration, parse_duration_ms};

use crate::flags::parse_key_value;

/// Arguments of `cluster update`. Omitted settings are left unchanged.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "The defaults are those of a new cluster. An omitted flag leaves its setting unchanged."
)]
pub struct ClusterUpdateArgs {
    /// Interval between agent heartbeats; the default grows from 600 nodes on (default 2s)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    dispatcher_heartbeat: Option<u64>,
    /// Number of missed heartbeats before a node is marked down (default 3)
    #[arg(long, value_name = "N")]
    heartbeat_misses: Option<u32>,
    /// How long an Engine may be unresponsive before its node is marked down (default 30s)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    engine_grace: Option<u64>,
    /// How long an update waits for a node to acknowledge a network change (default 5s)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    ack_timeout: Option<u64>,
    /// Maximum tasks evicted from lost nodes per minute; 0 is unlimited, or 60 while over a third of the
    /// nodes are lost (default 0)
    #[arg(long, value_name = "N")]
    evictions_per_minute: Option<u32>,
    /// Number of terminated tasks to retain per slot (default 5)
    #[arg(long, value_name = "N")]
    task_history_limit: Option<u32>,
    /// Number of revisions to retain per service (default 20)
    #[arg(long, value_name = "N")]
    revision_history_limit: Option<u32>,
    /// Number of versions to retain per secret or config, in addition to those that a revision references
    /// (default 20)
    #[arg(long, value_name = "N")]
    content_history_limit: Option<u32>,
    /// Allow privileged containers, host namespaces, devices and bind mounts (default allow)
    #[arg(long, value_enum, value_name = "POLICY")]
    privileged: Option<PrivilegedArg>,
    /// Exception to `--privileged refuse`: path:PATH, path-ro:PATH, device:PATH, capability:NAME or option:KEY
    /// (repeatable)
    #[arg(long, value_name = "GRANT")]
    allow: Vec<Grant>,
    /// Remove an exception; running services are not changed (repeatable)
    #[arg(long, value_name = "GRANT")]
    disallow: Vec<Grant>,
    /// Address pool for networks without an explicit subnet (repeatable; replaces all pools; `init` picks
    /// another if the first host uses the default 10.128.0.0/9)
    #[arg(long, value_name = "SUBNET")]
    address_pool: Vec<Subnet>,
    /// Prefix length of the subnets allocated from the address pools (default 20)
    #[arg(long, value_name = "BITS")]
    address_pool_prefix: Option<u8>,
    /// Subnet for the nodes' own overlay addresses (default 10.255.0.0/16)
    #[arg(long, value_name = "SUBNET")]
    overlay_subnet: Option<Subnet>,
    /// Encrypt the traffic between nodes (default auto)
    #[arg(long, value_enum, value_name = "WHICH")]
    encryption: Option<EncryptionArg>,
    /// Keep published ports open past the hosts' firewalls, such as 5432 or 53/udp,8000-8010 (repeatable)
    #[arg(long, value_name = "PORTS")]
    bypass_firewall_add: Vec<PortSet>,
    /// Let the hosts' firewalls decide on these ports again (repeatable)
    #[arg(long, value_name = "PORTS")]
    bypass_firewall_rm: Vec<PortSet>,
    /// Move the ingress network to this subnet; restarts the tasks of all services without another network
    #[arg(long, value_name = "SUBNET")]
    ingress_subnet: Option<Subnet>,
    /// Validity period of newly issued certificates (default 2160h)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    cert_expiry: Option<u64>,
    /// Require the unlock key to start a manager and decrypt its data (default false)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    autolock: Option<bool>,
    /// When a deploy resolves image tags to digests; --resolve-image overrides it (default always)
    #[arg(long, value_name = "WHEN")]
    resolve_images: Option<ResolveImages>,
    /// Delete images that Shoal pulled once no retained revision references them (default true)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    prune_images: Option<bool>,
    /// Keep the image of each service that can move on a second node, in case the registry is down (default true)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    spare_images: Option<bool>,
    /// Spread crowded replicas to a node that has been stable for this long; 0s turns that off (default 5m)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    rebalance_after: Option<u64>,
    /// Default log driver for tasks; engine-default uses the default of each node's Engine (default
    /// engine-default)
    #[arg(long, value_name = "NAME")]
    log_driver: Option<String>,
    /// Option for --log-driver (repeatable; replaces all options)
    #[arg(long, value_name = "KEY=VALUE", requires = "log_driver")]
    log_opt: Vec<String>,
}

/// How long the tasks on the ingress network may take to stop.
const INGRESS_MOVE_TIMEOUT: Duration = Duration::from_secs(600);

/// The value of `--log-driver` that is stored as an empty driver name.
const ENGINE_DEFAULT: &str = "engine-default";

/// The policy for services that request access to their host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum PrivilegedArg {
    /// Accept such services
    Allow,
    /// Reject such services on create and update
    Refuse,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum EncryptionArg {
    /// Unless both nodes have private addresses
    Auto,
    /// Between all nodes
    All,
    /// Only on networks that are marked as encrypted
    None,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ResolveImages {
    /// On every deploy
    Always,
    /// When the image in the file differs from the running one
    Changed,
}

pub(super) async fn run(session: &Session, args: ClusterUpdateArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let autolock = args.autolock.map(|enabled| match enabled {
        true => AutolockChange::On,
        false => AutolockChange::Off,
    });
    let ingress_subnet = args.ingress_subnet;
    let sets_encryption = args.encryption.is_some();
    let vacated = match ingress_subnet {
        Some(_) => cluster.network(INGRESS_NAME).await?.network.subnet,
        None => None,
    };
    let (spec, has_settings) = store_settings(&mut cluster, &args).await?;
    if !has_settings && ingress_subnet.is_none() && autolock.is_none() {
        bail!("nothing to change: specify a setting, such as --task-history-limit 10");
    }
    if has_settings {
        print_line(format_settings(&spec).trim_end());
    }
    if sets_encryption {
        super::encryption::wait(&mut cluster).await?;
    }
    if let Some(change) = autolock {
        super::keys::set_autolock(&mut cluster, change).await?;
    }
    if let Some(subnet) = ingress_subnet {
        wait_for_ingress(&mut cluster, subnet).await?;
        let is_in_pool = |old: &Subnet| spec.address_pools.iter().any(|pool| pool.overlaps(*old));
        if let Some(old) = vacated.filter(|old| *old != subnet).filter(is_in_pool) {
            anstream::eprintln!(
                "note: new networks can still get addresses in {old}; to prevent that, run `shoal cluster update \
                 --address-pool SUBNET`"
            );
        }
    }
    Ok(Exit::Success)
}

/// Applies the flags to the stored settings. Returns the result, and whether any setting was given.
async fn store_settings(
    cluster: &mut ClusterClient,
    args: &ClusterUpdateArgs,
) -> anyhow::Result<(ClusterSpec, bool)> {
    let mut retry = ConflictRetry::new("the cluster");
    loop {
        let status = cluster.status().await?;
        let mut spec = status.spec;
        let has_settings = apply(&mut spec, args.clone())?;
        if !has_settings && args.ingress_subnet.is_none() {
            return Ok((spec, false));
        }
        let written = cluster
            .update_spec(&spec, status.version, args.ingress_subnet)
            .await;
        if retry.check(written).await?.is_some() {
            return Ok((spec, has_settings));
        }
    }
}

/// Waits until the ingress network has moved to `subnet`.
async fn wait_for_ingress(cluster: &mut ClusterClient, subnet: Subnet) -> anyhow::Result<()> {
    let mut changes = ChangeWatcher::new(Vec::new());
    let moved = async {
        while cluster.network(INGRESS_NAME).await?.network.moving_to() == Some(subnet) {
            changes.next(cluster).await;
        }
        cluster.network(INGRESS_NAME).await
    };
    let Ok(row) = tokio::time::timeout(INGRESS_MOVE_TIMEOUT, moved).await else {
        return Err(ExitError::with(
            Exit::TimedOut,
            "network ingress still has tasks that have not stopped; the move continues in the background, and \
             `shoal cluster status` shows the services that wait for it",
        ));
    };
    ensure!(
        row?.network.subnet == Some(subnet),
        "another request has moved network ingress elsewhere: see `shoal network ls`"
    );
    print_line(format!(
        "network ingress is at {subnet}; `shoal service ls` shows its tasks as they start"
    ));
    Ok(())
}

/// Applies the given flags to `spec`. Returns whether any setting was given.
fn apply(spec: &mut ClusterSpec, args: ClusterUpdateArgs) -> anyhow::Result<bool> {
    /// Assigns the value of a flag if it was given, and returns whether it was.
    fn set<T>(setting: &mut T, given: Option<T>) -> bool {
        let Some(value) = given else {
            return false;
        };
        *setting = value;
        true
    }
    let mut log_driver = None;
    if let Some(name) = args.log_driver {
        ensure!(
            !name.is_empty(),
            "--log-driver is empty: specify a driver, such as json-file or {ENGINE_DEFAULT}"
        );
        let options = args.log_opt.iter().map(|text| parse_key_value(text));
        let options = options.collect::<anyhow::Result<_>>()?;
        let name = if name == ENGINE_DEFAULT {
            String::new()
        } else {
            name
        };
        log_driver = Some(shoal_proto::spec::container::LogDriver { name, options });
    }
    let pools = Some(args.address_pool).filter(|pools| !pools.is_empty());
    let privileged = args.privileged.map(|policy| match policy {
        PrivilegedArg::Allow => PrivilegedPolicy::Allow,
        PrivilegedArg::Refuse => PrivilegedPolicy::Refuse,
    });
    let always_resolve = args.resolve_images.map(|when| when == ResolveImages::Always);
    for grant in &args.disallow {
        ensure!(
            spec.allowed_host_access.remove(grant),
            "{grant} is not on the allow-list: see `shoal cluster inspect`"
        );
    }
    spec.allowed_host_access.extend(args.allow.iter().cloned());
    let has_bypass = edit_bypass(
        &mut spec.firewall_bypass,
        &args.bypass_firewall_add,
        &args.bypass_firewall_rm,
    )?;
    let force_encryption = args
        .encryption
        .map(|which| (which != EncryptionArg::Auto).then_some(which == EncryptionArg::All));
    let given = [
        has_bypass,
        set(&mut spec.force_encryption, force_encryption),
        !args.allow.is_empty() || !args.disallow.is_empty(),
        set(&mut spec.heartbeat_period_ms, args.dispatcher_heartbeat),
        set(&mut spec.heartbeat_misses, args.heartbeat_misses),
        set(&mut spec.engine_grace_ms, args.engine_grace),
        set(&mut spec.ack_timeout_ms, args.ack_timeout),
        set(&mut spec.evictions_per_minute, args.evictions_per_minute),
        set(&mut spec.task_history_limit, args.task_history_limit),
        set(&mut spec.revision_history_limit, args.revision_history_limit),
        set(&mut spec.content_history_limit, args.content_history_limit),
        set(&mut spec.certificate_lifetime_ms, args.cert_expiry),
        set(&mut spec.privileged, privileged),
        set(&mut spec.address_pools, pools),
        set(&mut spec.address_pool_prefix, args.address_pool_prefix),
        set(&mut spec.overlay_subnet, args.overlay_subnet),
        set(&mut spec.log_driver, log_driver),
        set(&mut spec.always_resolve_images, always_resolve),
        set(&mut spec.prune_images, args.prune_images),
        set(&mut spec.spare_images, args.spare_images),
        set(&mut spec.rebalance_after_ms, args.rebalance_after),
    ];
    Ok(given.contains(&true))
}

/// Returns whether any ports were given.
fn edit_bypass(bypass: &mut PortSet, added: &[PortSet], removed: &[PortSet]) -> anyhow::Result<bool> {
    for ports in removed {
        ensure!(
            !ports.0.is_disjoint(&bypass.0),
            "port {ports} does not bypass the firewalls: see `shoal cluster inspect`"
        );
        bypass.0.retain(|port| !ports.0.contains(port));
    }
    bypass.0.extend(added.iter().flat_map(|ports| &ports.0));
    Ok(!added.is_empty() || !removed.is_empty())
}

/// Formats the settings as human-readable text.
pub(super) fn format_settings(spec: &ClusterSpec) -> String {
    let evictions = match spec.evictions_per_minute {
        0 => "unlimited, or 60 per minute while more than a third of the nodes are lost".to_owned(),
        n => format!("at most {n} per minute"),
    };
    let mut log = match spec.log_driver.name.as_str() {
        "" => ENGINE_DEFAULT.to_owned(),
        name => name.to_owned(),
    };
    for (key, value) in &spec.log_driver.options {
        log.push_str(&format!(" {key}={value}"));
    }
    let privileged = match spec.privileged {
        PrivilegedPolicy::Allow => "allowed",
        PrivilegedPolicy::Refuse => "rejected when a service is created or updated",
    };
    let pools: Vec<String> = spec.address_pools.iter().map(ToString::to_string).collect();
    let mut out = String::new();
    let mut line = |label: &str, text: &str| out.push_str(&format!("{label:<17}{text}\n"));
    let period = format_duration(spec.heartbeat_period_ms);
    let misses = spec.heartbeat_misses;
    let growth = match spec.heartbeat_period_ms {
        HEARTBEAT_PERIOD_DEFAULT_MS => " (the period grows in large clusters)",
        _ => "",
    };
    let heartbeat = format!("every {period}; a node is down after {misses} missed{growth}");
    line("Heartbeat:", &heartbeat);
    line("Engine grace:", &format_duration(spec.engine_grace_ms));
    let ack_timeout = format_duration(spec.ack_timeout_ms);
    line("Acknowledgement:", &format!("times out after {ack_timeout}"));
    line("Evictions:", &evictions);
    let rebalancing = match spec.rebalance_after_ms {
        0 => "only on request".to_owned(),
        ms => format!("after a node has been stable for {}", format_duration(ms)),
    };
    line("Rebalancing:", &rebalancing);
    line(
        "Spare images:",
        if spec.spare_images {
            "kept on a second node"
        } else {
            "only of uploaded builds"
        },
    );
    let history = format!(
        "{} terminated tasks per slot, {} revisions per service, {} versions per secret or config",
        spec.task_history_limit, spec.revision_history_limit, spec.content_history_limit
    );
    line("History:", &history);
    line("Privileged:", privileged);
    if !spec.allowed_host_access.is_empty() {
        line(
            "Exceptions:",
            &escape::line(&allowed_host_access(spec).join(", ")),
        );
    }
    let lifetime = format_duration(spec.certificate_lifetime_ms);
    line("Certificates:", &format!("valid for {lifetime}"));
    let prefix = spec.address_pool_prefix;
    let pools = pools.join(", ");
    line("Addresses:", &format!("one /{prefix} from {pools} per network"));
    line("Overlay:", &spec.overlay_subnet.to_string());
    line("Encryption:", format_encryption(spec));
    if !spec.firewall_bypass.0.is_empty() {
        line("Past firewalls:", &spec.firewall_bypass.to_string());
    }
    line("Logs:", &log);
    line("Images:", &format_images(spec));
    out
}

const fn format_encryption(spec: &ClusterSpec) -> &'static str {
    match spec.force_encryption {
        None => "between nodes, unless both have private addresses",
        Some(true) => "between all nodes",
        Some(false) => "only on encrypted networks",
    }
}

fn format_images(spec: &ClusterSpec) -> String {
    format!(
        "tags are resolved {}; unused images are {}",
        if spec.always_resolve_images {
            "at every deploy"
        } else {
            "when the file changes them"
        },
        if spec.prune_images { "deleted" } else { "kept" }
    )
}

fn allowed_host_access(spec: &ClusterSpec) -> Vec<String> {
    spec.allowed_host_access.iter().map(Grant::to_string).collect()
}

/// Formats the settings as JSON, using Docker's field names where they exist. Durations are in nanoseconds.
pub(super) fn to_json(spec: &ClusterSpec) -> Value {
    json!({
        "Dispatcher": {
            "HeartbeatPeriod": spec.heartbeat_period_ms * NANOS_PER_MS,
            "HeartbeatMisses": spec.heartbeat_misses,
            "EngineGrace": spec.engine_grace_ms * NANOS_PER_MS,
            "AckTimeout": spec.ack_timeout_ms * NANOS_PER_MS,
        },
        "Orchestration": {
            "TaskHistoryRetentionLimit": spec.task_history_limit,
            "RevisionHistoryRetentionLimit": spec.revision_history_limit,
            "ContentHistoryRetentionLimit": spec.content_history_limit,
            "EvictionsPerMinute": spec.evictions_per_minute,
            "RebalanceAfter": spec.rebalance_after_ms * NANOS_PER_MS,
        },
        "DefaultAddrPool": spec.address_pools.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "Privileged": match spec.privileged {
            PrivilegedPolicy::Allow => "allow",
            PrivilegedPolicy::Refuse => "refuse",
        },
        "AllowedHostAccess": allowed_host_access(spec),
        "ResolveImages": if spec.always_resolve_images { "always" } else { "changed" },
        "PruneImages": spec.prune_images,
        "SpareImages": spec.spare_images,
        "SubnetSize": spec.address_pool_prefix,
        "OverlaySubnet": spec.overlay_subnet.to_string(),
        "Encryption": spec.encryption_name(),
        "BypassFirewall": Vec::from_iter(spec.firewall_bypass.ranges().iter().map(ToString::to_string)),
        "CAConfig": { "NodeCertExpiry": spec.certificate_lifetime_ms * NANOS_PER_MS },
        "TaskDefaults": { "LogDriver": { "Name": spec.log_driver.name, "Options": spec.log_driver.options } },
    })
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, Parser};

    use super::{ClusterSpec, ClusterUpdateArgs, apply, format_settings};

    #[derive(Debug, Parser)]
    struct TestCli {
        #[command(flatten)]
        args: ClusterUpdateArgs,
    }

    fn apply_flags(line: &str) -> anyhow::Result<(ClusterSpec, bool)> {
        let args = TestCli::try_parse_from(line.split_whitespace())?.args;
        let mut spec = ClusterSpec::default();
        let given = apply(&mut spec, args)?;
        Ok((spec, given))
    }

    #[test]
    fn each_flag_changes_only_its_setting() {
        let before = ClusterSpec::default();
        assert_eq!(apply_flags("update").unwrap(), (before.clone(), false));
        type Change = fn(&mut ClusterSpec);
        let cases: [(&str, Change); 21] = [
            ("--encryption all", |s| s.force_encryption = Some(true)),
            ("--encryption none", |s| s.force_encryption = Some(false)),
            ("--bypass-firewall-add 80 --bypass-firewall-add 53/udp", |s| {
                s.firewall_bypass = "80,53/udp".parse().unwrap();
            }),
            ("--spare-images", |s| s.spare_images = true),
            ("--rebalance-after 1m", |s| s.rebalance_after_ms = 60_000),
            ("--resolve-images always", |s| s.always_resolve_images = true),
            ("--prune-images", |s| s.prune_images = true),
            ("--dispatcher-heartbeat 1s", |s| s.heartbeat_period_ms = 1_000),
            ("--heartbeat-misses 5", |s| s.heartbeat_misses = 5),
            ("--engine-grace 1m", |s| s.engine_grace_ms = 60_000),
            ("--ack-timeout 500ms", |s| s.ack_timeout_ms = 500),
            ("--evictions-per-minute 7", |s| s.evictions_per_minute = 7),
            ("--task-history-limit 2", |s| s.task_history_limit = 2),
            ("--revision-history-limit 9", |s| s.revision_history_limit = 9),
            ("--content-history-limit 3", |s| s.content_history_limit = 3),
            ("--privileged refuse", |s| {
                s.privileged = super::PrivilegedPolicy::Refuse
            }),
            ("--cert-expiry 48h", |s| {
                s.certificate_lifetime_ms = 48 * 3_600_000
            }),
            ("--address-pool 10.0.0.0/16 --address-pool 172.16.0.0/12", |s| {
                s.address_pools = ["10.0.0.0/16", "172.16.0.0/12"]
                    .map(|text| text.parse().unwrap())
                    .to_vec();
            }),
            ("--address-pool-prefix 24", |s| s.address_pool_prefix = 24),
            ("--overlay-subnet 10.9.0.0/16", |s| {
                s.overlay_subnet = "10.9.0.0/16".parse().unwrap();
            }),
            ("--log-driver local --log-opt max-size=5m", |s| {
                s.log_driver.name = "local".to_owned();
                s.log_driver.options = [("max-size".to_owned(), "5m".to_owned())].into();
            }),
        ];
        for (flags, change) in cases {
            let mut expected = before.clone();
            change(&mut expected);
            assert_eq!(
                apply_flags(&format!("update {flags}")).unwrap(),
                (expected.clone(), true),
                "{flags}"
            );
            assert_ne!(
                format_settings(&expected),
                format_settings(&before),
                "{flags} changes the printed settings"
            );
        }
    }

    #[test]
    fn engine_default_restores_the_default_log_driver() {
        let mut spec = ClusterSpec {
            log_driver: shoal_proto::spec::container::LogDriver::bounded_default(),
            ..ClusterSpec::default()
        };
        let line = TestCli::parse_from(["update", "--log-driver", "engine-default"]);
        apply(&mut spec, line.args).unwrap();
        assert_eq!(spec, ClusterSpec::default());
        assert!(format_settings(&spec).contains("engine-default"));
    }

    #[test]
    fn help_states_the_defaults_of_a_new_cluster() {
        let mut line = "update".to_owned();
        for arg in TestCli::command().get_arguments() {
            let help = arg.get_help().unwrap().to_string();
            if let Some((_, value)) = help
                .strip_suffix(')')
                .and_then(|text| text.rsplit_once("default "))
            {
                line += &format!(" --{}={value}", arg.get_long().unwrap());
            }
        }
        let expected = ClusterSpec::for_new_cluster();
        assert_eq!(apply_flags(&line).unwrap(), (expected, true), "{line}");
    }

    #[test]
    fn log_opt_requires_log_driver() {
        assert!(apply_flags("update --log-opt max-size=5m").is_err());
    }
}
