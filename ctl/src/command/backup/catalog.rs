//! Finds backups and starts their download, through the cluster's targets or directly in a bucket.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;

use anyhow::{Context as _, bail};
use clap::Args;
use shoal_client::api::ClusterClient;
use shoal_client::clock;
use shoal_client::exit::usage_error;
use shoal_client::session::Session;
use shoal_proto::id::ClusterId;
use shoal_proto::retention::{BackupMetadata, CopyOrigin};
use shoal_proto::spec::backup::BucketLocation;
use shoal_proto::suggest::suggest_names;
use shoal_proto::time::Timestamp;
use shoal_remote::bucket::{self, Bucket, Credentials, Download};
use shoal_remote::history::History;
use shoal_remote::http_client::HttpClient;
use shoal_remote::layout::{self, BackupName};

use super::choice::{self, OnDoubt};
use super::describe;
use super::location::{S3ServerArgs, bucket_url};

#[derive(Debug, Args)]
pub(super) struct CatalogArgs {
    /// Read only this backup target
    #[arg(long, conflicts_with = "bucket")]
    target: Option<String>,
    /// Read s3://BUCKET/PREFIX without a target, with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY from the environment
    #[arg(long, value_name = "URL")]
    bucket: Option<String>,
    #[command(flatten)]
    server: S3ServerArgs,
    /// Read only the backups of this cluster, if the bucket has several
    #[arg(long, value_name = "ID", requires = "bucket", conflicts_with = "target")]
    cluster_id: Option<ClusterId>,
}

pub(super) enum BackupCatalog {
    /// An empty `target` stands for all targets.
    Targets {
        cluster: Box<ClusterClient>,
        target: String,
    },
    Bucket {
        bucket: Box<Bucket>,
        location: BucketLocation,
        cluster_id: Option<ClusterId>,
    },
}

pub(super) struct ListedBackup {
    pub(super) name: BackupName,
    /// Empty with `--bucket`.
    pub(super) target: String,
    pub(super) key: String,
    pub(super) metadata: BackupMetadata,
    /// Whether the backup stays until an operator accepts a later change.
    pub(super) is_protected: bool,
}

impl fmt::Display for ListedBackup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "backup {} of {}", self.name.id(), describe(&self.name.volume))
    }
}

impl CatalogArgs {
    pub(super) async fn open(&self, session: &Session) -> anyhow::Result<BackupCatalog> {
        let Some(url) = &self.bucket else {
            if self.server != S3ServerArgs::default() {
                return Err(usage_error(
                    "--endpoint, --region, --virtual-hosts and --ca-file need --bucket",
                ));
            }
            let cluster = Box::new(session.cluster().await?);
            return Ok(BackupCatalog::Targets {
                cluster,
                target: self.target.clone().unwrap_or_default(),
            });
        };
        let mut location = BucketLocation::default();
        self.server.apply(Some(url), &mut location)?;
        let credentials = Credentials::from_env().ok_or_else(|| {
            usage_error("--bucket needs credentials: export AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
        })?;
        let bucket = Box::new(Bucket::new(&location, credentials).map_err(usage_error)?);
        Ok(BackupCatalog::Bucket {
            bucket,
            location,
            cluster_id: self.cluster_id,
        })
    }
}

impl BackupCatalog {
    /// Returns the backups, newest first, and a message for each target that could not be listed.
    pub(super) async fn list(
        &mut self,
        volume: Option<&str>,
    ) -> anyhow::Result<(Vec<ListedBackup>, Vec<String>)> {
        let (mut backups, errors): (Vec<_>, _) = match self {
            Self::Targets { cluster, target } => {
                let response = cluster.stored_backups(volume, target).await?;
                let backups = response.backups.into_iter().filter_map(|row| {
                    let name = BackupName::parse(&row.prefix, &row.key)?;
                    let restored_at = row.restored_at_ms.map(Timestamp::from_ms);
                    let metadata = BackupMetadata {
                        copy: row.copy_id.parse().ok().map(|id| CopyOrigin { id, restored_at }),
                        is_accepted: row.accepted,
                        has_warning: row.has_warning,
                        ..name.metadata(row.size_bytes)
                    };
                    Some(ListedBackup {
                        name,
                        target: row.target,
                        key: row.key,
                        metadata,
                        is_protected: false,
                    })
                });
                (backups.collect(), response.errors)
            }
            Self::Bucket {
                bucket,
                location,
                cluster_id,
            } => {
                let objects = bucket.list(&layout::root(&location.prefix)).await;
                let objects = objects.with_context(|| format!("cannot list {}", bucket_url(location)))?;
                let backups = History::from_objects(&location.prefix, objects)
                    .backups
                    .into_iter()
                    .filter(|object| cluster_id.is_none_or(|id| id == object.name.cluster))
                    .map(|object| ListedBackup {
                        name: object.name,
                        target: String::new(),
                        key: object.key,
                        metadata: object.metadata,
                        is_protected: false,
                    });
                (backups.collect(), Vec::new())
            }
        };
        backups.retain(|backup| volume.is_none_or(|volume| volume == backup.name.volume));
        backups.sort_by_key(|backup| Reverse(backup.name.created_at));
        choice::flag_protected(&mut backups, clock::now());
        Ok((backups, errors))
    }

    /// Returns the backup with this ID, or else the latest.
    pub(super) async fn select(
        &mut self,
        volume: &str,
        id: Option<&str>,
        on_doubt: OnDoubt,
    ) -> anyhow::Result<ListedBackup> {
        let (mut backups, errors) = self.list(Some(volume)).await?;
        let subject = describe(volume);
        backups.retain(|backup| id.is_none_or(|id| id == backup.name.id()));
        if !errors.is_empty() && backups.is_empty() {
            bail!("cannot find the backup of {subject}: {}", errors.join("; "));
        }
        if !errors.is_empty() && id.is_none() {
            bail!(
                "the latest backup of {subject} is unknown: {}; select one with --target or --id",
                errors.join("; ")
            );
        }
        let clusters: BTreeSet<_> = backups
            .iter()
            .map(|backup| backup.name.cluster.to_string())
            .collect();
        if clusters.len() > 1 {
            return Err(usage_error(format!(
                "the bucket has backups of {subject} from several clusters: {}; select one with --cluster-id",
                Vec::from_iter(clusters).join(", ")
            )));
        }
        if !backups.is_empty() {
            let position = match id {
                Some(_) => 0,
                None => choice::default_position(&backups, clock::now(), on_doubt)?,
            };
            choice::warn_if_unproved(&backups[position..]);
            return Ok(backups.swap_remove(position));
        }
        let id = id.map(|id| format!(" {id}")).unwrap_or_default();
        let suggestion = self.suggest_volumes(volume).await;
        bail!("{subject} has no backup{id}: see `shoal backup ls`{suggestion}")
    }

    /// Returns a "did you mean" suffix with the similar volumes that have backups, or an empty string.
    pub(super) async fn suggest_volumes(&mut self, volume: &str) -> String {
        let (backups, _) = self.list(None).await.unwrap_or_default();
        suggest_names(volume, backups.iter().map(|backup| &backup.name.volume))
    }

    pub(super) async fn download(&mut self, backup: &ListedBackup) -> anyhow::Result<Download> {
        let (url, roots_pem) = match self {
            Self::Targets { cluster, .. } => {
                let signed = cluster.backup_url(&backup.target, &backup.key).await?;
                (signed.url, signed.roots_pem)
            }
            Self::Bucket { bucket, location, .. } => {
                (bucket.download_url(&backup.key), location.roots_pem.clone())
            }
        };
        let client = HttpClient::new(roots_pem.as_deref())?;
        bucket::download(&client, &url)
            .await
            .with_context(|| format!("cannot download {backup} to this machine"))
    }
}
