//! `shoal backup target`: manages the buckets that receive backups.

use anyhow::Context as _;
use clap::{Args, Subcommand, value_parser};
use serde_json::json;
use shoal_client::api::backup_target::BackupTargetRow;
use shoal_client::api::{ClusterClient, ConflictRetry, Done};
use shoal_client::exit::{Exit, usage_error};
use shoal_client::session::Session;
use shoal_client::view::ListItem;
use shoal_proto::calendar;
use shoal_proto::cluster_backup::Encryption;
use shoal_proto::spec::backup::{BackupTargetSpec, DEFAULT_KEEP, KEEP_MAX};
use shoal_proto::spec::schedule::Schedule;
use shoal_proto::suggest::suggest_names;
use shoal_terminal::render::listing::{Listing, ViewArgs};
use shoal_text::values::{format_duration, parse_days_or_duration_ms};
use shoal_text::words::{or_dash, text_or_empty};

use super::has_private_key;
use super::location::{S3ServerArgs, bucket_url};
use crate::command::write_each;

/// Long enough to notice that a deployer has lowered `keep`, or has run backups to push older ones out.
const DEFAULT_MIN_AGE_MS: u64 = 7 * 86_400_000;

const ADD_HELP: &str = "\
--endpoint, --credentials and --recipient are required. Create the key pair with `age-keygen -o backup.key`, and keep that
file outside the cluster.

Example:
  shoal backup target add offsite s3://backups/prod --endpoint https://s3.example.com --credentials s3 --recipient age1...";

/// Subcommands of `shoal backup target`.
#[derive(Debug, Subcommand)]
pub enum TargetCommand {
    /// Add a bucket, after checking that the leader can write to it
    #[command(after_help = ADD_HELP)]
    Add {
        /// Name of the target
        name: String,
        /// s3://BUCKET or s3://BUCKET/PREFIX
        bucket: String,
        #[command(flatten)]
        flags: Box<BackupTargetFlags>,
    },
    /// Change the given settings of a target
    #[command(
        after_help = "--recipient replaces all public keys. Existing backups still need their old private key.\n\n\
        Example:\n  shoal backup target update offsite --credentials s3_new"
    )]
    Update {
        /// Name of the target
        target: String,
        /// Another s3://BUCKET or s3://BUCKET/PREFIX; existing backups are not moved
        bucket: Option<String>,
        #[command(flatten)]
        flags: Box<BackupTargetFlags>,
    },
    /// List targets
    #[command(visible_alias = "list")]
    Ls(ViewArgs),
    /// Remove targets; their backups stay in the buckets
    #[command(
        visible_alias = "remove",
        after_help = "Example:\n  shoal backup target rm offsite"
    )]
    Rm {
        /// Names of the targets
        #[arg(required = true, value_name = "TARGET")]
        targets: Vec<String>,
    },
}

#[derive(Debug, Default, PartialEq, Eq, Args)]
pub struct BackupTargetFlags {
    #[command(flatten)]
    server: S3ServerArgs,
    /// Secret with the lines AWS_ACCESS_KEY_ID=... and AWS_SECRET_ACCESS_KEY=...
    #[arg(long, value_name = "SECRET")]
    credentials: Option<String>,
    /// Encrypt to this age public key (repeatable)
    #[arg(short, long, value_name = "KEY")]
    recipient: Vec<String>,
    /// Schedule for backups of the cluster's state, or none (default @daily)
    #[arg(long, value_name = "CRON")]
    cluster_schedule: Option<String>,
    /// Time zone of that schedule (default UTC)
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Number of backups of the cluster's state to keep (default 14)
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=i64::from(KEEP_MAX)))]
    cluster_keep: Option<u32>,
    /// Delete no backup that is younger than this, such as 30d, whatever a volume's `keep` is (default 7d)
    #[arg(long, value_name = "DURATION", value_parser = parse_days_or_duration_ms)]
    min_age: Option<u64>,
}

fn default_spec() -> BackupTargetSpec {
    BackupTargetSpec {
        cluster_schedule: Some(Schedule {
            cron: "@daily".to_owned(),
            time_zone: None,
        }),
        cluster_keep: DEFAULT_KEEP,
        ..BackupTargetSpec::default()
    }
}

impl TargetCommand {
    pub(super) async fn run(self, session: &Session) -> anyhow::Result<Exit> {
        match self {
            Self::Add { name, bucket, flags } => {
                let mut spec = default_spec();
                flags.apply(Some(&bucket), &mut spec)?;
                write_each(session, &[name], async |cluster, name| {
                    let mut spec = spec.clone();
                    if flags.min_age.is_none() {
                        spec.min_age_ms = DEFAULT_MIN_AGE_MS;
                    }
                    cluster.put_backup_target(name, &spec, None).await
                })
                .await
            }
            Self::Update {
                bucket: None, flags, ..
            } if *flags == BackupTargetFlags::default() => Err(usage_error(
                "nothing to update: see the flags in `shoal backup target update --help`",
            )),
            Self::Update {
                target,
                bucket,
                flags,
            } => {
                write_each(session, &[target], async |cluster, name| {
                    update(cluster, name, bucket.as_deref(), &flags).await
                })
                .await
            }
            Self::Ls(view) => {
                let read = async |cluster: &mut ClusterClient| {
                    let rows = cluster.backup_targets().await?;
                    let header = [
                        "NAME",
                        "BUCKET",
                        "ENDPOINT",
                        "CLUSTER SCHEDULE",
                        "VOLUMES",
                        "MIN AGE",
                    ];
                    Ok(Listing::new(&header, rows.iter().map(list_item))
                        .optional(&["ENDPOINT", "CLUSTER SCHEDULE"]))
                };
                view.list(session, read).await
            }
            Self::Rm { targets } => {
                write_each(session, &targets, async |cluster, name| {
                    cluster.remove_backup_target(name).await
                })
                .await
            }
        }
    }
}

async fn update(
    cluster: &mut ClusterClient,
    name: &str,
    bucket: Option<&str>,
    flags: &BackupTargetFlags,
) -> anyhow::Result<Done> {
    let mut retry = ConflictRetry::new(format!("backup target {name}"));
    loop {
        let rows = cluster.backup_targets().await?;
        let suggestion = suggest_names(name, rows.iter().map(|row| &row.name));
        let not_found =
            || format!("backup target {name} not found: see `shoal backup target ls`{suggestion}");
        let mut row = rows
            .into_iter()
            .find(|row| row.name == name)
            .with_context(not_found)?;
        flags.apply(bucket, &mut row.spec)?;
        let written = cluster
            .put_backup_target(name, &row.spec, Some(row.version))
            .await;
        if let Some(done) = retry.check(written).await? {
            return Ok(done);
        }
    }
}

impl BackupTargetFlags {
    fn apply(&self, bucket: Option<&str>, spec: &mut BackupTargetSpec) -> anyhow::Result<()> {
        if self.recipient.iter().any(|key| has_private_key(key)) {
            return Err(usage_error(
                "--recipient is a private key, and was not sent: pass the public key, which `age-keygen -y FILE` prints",
            ));
        }
        if !self.recipient.is_empty() {
            Encryption::to_recipients(&self.recipient).map_err(usage_error)?;
            spec.recipients.clone_from(&self.recipient);
        }
        if let Some(secret) = &self.credentials {
            spec.credentials_secret.clone_from(secret);
        }
        if spec.recipients.is_empty() || spec.credentials_secret.is_empty() {
            return Err(usage_error(
                "a backup target needs both --credentials SECRET and --recipient age1...",
            ));
        }
        spec.cluster_schedule = self.schedule(spec.cluster_schedule.take())?;
        spec.cluster_keep = self.cluster_keep.unwrap_or(spec.cluster_keep);
        spec.min_age_ms = self.min_age.unwrap_or(spec.min_age_ms);
        self.server.apply(bucket, &mut spec.location)
    }

    fn schedule(&self, current: Option<Schedule>) -> anyhow::Result<Option<Schedule>> {
        let (cron, time_zone) = current
            .map(|schedule| (schedule.cron, schedule.time_zone))
            .unzip();
        let Some(cron) = self
            .cluster_schedule
            .clone()
            .or(cron)
            .filter(|cron| cron != "none")
        else {
            return match self.time_zone {
                Some(_) => Err(usage_error(
                    "--time-zone needs a schedule: pass --cluster-schedule CRON",
                )),
                None => Ok(None),
            };
        };
        let schedule = Schedule {
            cron,
            time_zone: self.time_zone.clone().or(time_zone.flatten()),
        };
        calendar::validate(&schedule).map_err(usage_error)?;
        Ok(Some(schedule))
    }
}

fn list_item(row: &BackupTargetRow) -> ListItem {
    let (location, schedule) = (&row.spec.location, row.spec.cluster_schedule.as_ref());
    ListItem {
        id: row.name.clone(),
        cells: vec![
            row.name.clone(),
            bucket_url(location),
            location.endpoint.clone(),
            or_dash(&text_or_empty(schedule)).to_owned(),
            row.volumes.len().to_string(),
            format_duration(row.spec.min_age_ms),
        ],
        data: json!({
            "Name": row.name,
            "Bucket": bucket_url(location),
            "Endpoint": location.endpoint,
            "Region": location.region,
            "VirtualHosts": location.virtual_hosts,
            "PrivateCA": location.roots_pem.is_some(),
            "Credentials": row.spec.credentials_secret,
            "Recipients": row.spec.recipients,
            "ClusterSchedule": schedule.map(|schedule| &schedule.cron),
            "TimeZone": schedule.map(|schedule| &schedule.time_zone),
            "ClusterKeep": row.spec.cluster_keep,
            "MinAge": format_duration(row.spec.min_age_ms),
            "Volumes": row.volumes,
        }),
    }
}
