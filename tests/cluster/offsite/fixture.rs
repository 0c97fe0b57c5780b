//! A cluster with the backup target `offsite`. Commands run in the S3 server's directory, which has `backup.key`.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use shoal_bed::{BedError, Host, Output, Result, wait_for};
use shoal_tests::cluster::Cluster;
use shoal_tests::s3::S3Server;

pub(super) const TIMEOUT: Duration = Duration::from_secs(240);
/// A backup ID that is older than every backup of a test.
pub(super) const OLD_ID: &str = "20200101T000000.000Z";

pub(super) struct Offsite {
    pub(super) s3: S3Server,
    pub(super) cluster: Cluster,
}

impl Offsite {
    pub(super) fn new(cluster: Cluster) -> Result<Self> {
        let s3 = S3Server::start(&cluster.bed)?;
        s3.add_target(
            cluster.bed.host(1),
            "offsite",
            "--cluster-schedule none --min-age 0",
        )?;
        Ok(Self { s3, cluster })
    }

    pub(super) fn host(&self, number: usize) -> &Host {
        self.cluster.bed.host(number)
    }

    /// Runs a shell command on the first host that is powered on.
    pub(super) fn exec(&self, command: &str) -> Result<Output> {
        let host = self.cluster.bed.hosts().iter().find(|host| host.is_on());
        host.expect("a host is powered on")
            .exec_with_timeout(TIMEOUT, &self.s3.script(command))
    }

    pub(super) fn sh(&self, command: &str) -> Result<String> {
        self.exec(command)?.ok().map_err(|error| self.with_logs(&error))
    }

    /// Repeats a command until it succeeds.
    pub(super) fn wait_sh(&self, command: &str) -> Result<String> {
        let poll = || {
            self.exec(command)
                .and_then(Output::ok)
                .map_err(|error| error.to_string())
        };
        wait_for(command, TIMEOUT, poll).map_err(|error| self.with_logs(&error))
    }

    fn with_logs(&self, error: &BedError) -> BedError {
        let hosts = self.cluster.bed.hosts().iter();
        let logs: String = hosts
            .flat_map(|host| ["shoal-manager", "shoal-agent"].map(|unit| host.log_tail(unit)))
            .collect();
        let status = self
            .exec("shoal backup status; shoal cluster status")
            .map(|output| output.text());
        BedError::Other(format!("{logs}\n{}\n{error}", status.unwrap_or_default()))
    }

    /// Creates a service on a node, with a volume of the same name. `backup` has further fields of `--backup`.
    /// The volume has `file` with the text `first`, and 300 kB that do not compress.
    pub(super) fn create_service(&self, name: &str, node: usize, backup: &str) -> Result<()> {
        self.create_service_with(name, node, &format!("to=offsite,{backup}"))
    }

    /// Like [`Self::create_service`], but `backup` also names the target.
    pub(super) fn create_service_with(&self, name: &str, node: usize, backup: &str) -> Result<()> {
        self.sh(&format!(
            "shoal service create --name {name} --no-resolve-image --update-monitor 0s --constraint node.hostname==h{node} \
             --mount source={name},target=/data --backup 'volume={name},{backup}' shoal/idle:1 && \
             shoal exec {name} sh -c 'echo first >/data/file; head -c 300000 /dev/urandom >/data/noise'"
        ))
        .map(drop)
    }

    /// Waits for a task of the service, and returns the text of its `file`.
    pub(super) fn read_file(&self, service: &str) -> Result<String> {
        self.wait_sh(&format!("shoal exec {service} cat /data/file"))
    }

    /// Waits for the first recorded result of a volume's backups, and returns its row of `backup status`.
    pub(super) fn wait_for_result(&self, volume: &str) -> Result<Value> {
        let has_result = |row: &&Value| {
            row["Volume"] == volume && (row["LastSuccess"].is_object() || row["LastFailure"].is_object())
        };
        let poll = || {
            let rows = self
                .cluster
                .list("backup status")
                .map_err(|error| error.to_string())?;
            rows.iter()
                .find(has_result)
                .cloned()
                .ok_or_else(|| format!("{rows:?}"))
        };
        wait_for("the result of a backup", TIMEOUT, poll).map_err(|error| self.with_logs(&error))
    }

    /// Returns `mc`'s paths of the objects whose key contains `text`.
    pub(super) fn objects(&self, text: &str) -> Result<BTreeSet<String>> {
        let paths = self.sh("mc find bed/backups")?;
        Ok(paths
            .lines()
            .filter(|path| path.contains(text))
            .map(str::to_owned)
            .collect())
    }

    /// Runs a backup of a volume or `--cluster`. Returns the printed ID, and `mc`'s path of the object.
    pub(super) fn back_up(&self, subject: &str) -> Result<(String, String)> {
        let id = self.sh(&format!("shoal backup run {subject}"))?;
        let object = self.objects(&id)?.pop_first();
        Ok((id, object.expect("the bucket has an object with the printed ID")))
    }

    pub(super) fn open_uploads(&self) -> Result<usize> {
        Ok(self
            .sh("mc ls --recursive --incomplete bed/backups")?
            .lines()
            .count())
    }
}
