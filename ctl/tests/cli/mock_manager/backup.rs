//! Tests of `shoal backup`, with a mock bucket that ignores signatures.

use std::io::Write as _;
use std::path::PathBuf;

use age::secrecy::ExposeSecret as _;
use shoal_proto::backup::Checksum;
use shoal_proto::cluster_backup::{Encryption, Manifest};
use shoal_proto::id::ClusterId;
use shoal_remote::layout::{BackupKind, BackupName};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::*;

const RECIPIENT: &str = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p";
const ADD: &str =
    "backup target add offsite s3://b/p/ --endpoint https://s3.test --credentials s3 --recipient";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    None,
    WrongKey,
    /// The stored object lacks its second half.
    Truncated,
    /// The connection closes after half of the object.
    Cut,
    /// The connection stays silent after half of the object.
    Stalled,
    /// The backup ended with a warning.
    Unproved,
}

/// A bucket `s3://b/p` in which every backup has the same content, and a directory with the private key.
struct MockBucket {
    endpoint: String,
    keys: Vec<String>,
    object: Vec<u8>,
    fault: Fault,
    folder: TempDir,
}

impl MockBucket {
    async fn start(names: &[BackupName], plaintext: &[u8], fault: Fault) -> Arc<Self> {
        let identity = age::pq::Identity::generate();
        let recipient = if fault == Fault::WrongKey {
            RECIPIENT.to_owned()
        } else {
            identity.to_public().to_string()
        };
        let encryption = Encryption::to_recipients(&[recipient]).expect("the key is valid");
        let mut writer = encryption.start(Vec::new()).expect("a vector is writable");
        let mut object = writer
            .write_all(plaintext)
            .and_then(|()| writer.finish())
            .expect("a vector is writable");
        if fault == Fault::Truncated {
            object.truncate(object.len() / 2);
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let bucket = Arc::new(Self {
            endpoint: format!("http://{}", listener.local_addr().expect("the socket is bound")),
            keys: names.iter().map(|name| name.key("p")).collect(),
            object,
            fault,
            folder: tempfile::tempdir().expect("the directory is created"),
        });
        std::fs::write(bucket.path("key"), identity.to_string().expose_secret()).expect("a file is written");
        let server = Arc::clone(&bucket);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                server.respond(stream).await.ok();
            }
        });
        bucket
    }

    async fn respond(&self, stream: TcpStream) -> std::io::Result<()> {
        let (mut stream, mut request) = (BufReader::new(stream), String::new());
        while stream.read_line(&mut request).await? > 2 {}
        let entry = |key| {
            format!(
                "<Contents><Key>{key}</Key><Size>{}</Size></Contents>",
                self.object.len()
            )
        };
        let entries: String = self.keys.iter().map(entry).collect();
        let listing = format!(
            r#"<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">{entries}</ListBucketResult>"#
        );
        let (body, fault) = if request.contains("list-type=2") {
            (listing.as_bytes(), Fault::None)
        } else {
            (self.object.as_slice(), self.fault)
        };
        let head = format!(
            "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        let sent = if matches!(fault, Fault::Cut | Fault::Stalled) {
            &body[..body.len() / 2]
        } else {
            body
        };
        stream.write_all(&[head.as_bytes(), sent].concat()).await?;
        if fault == Fault::Stalled {
            std::future::pending::<()>().await;
        }
        Ok(())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Runs `shoal backup` with `--bucket`, and without a manager.
    async fn run(&self, args: &str) -> Output {
        let child = Command::new(env!("CARGO_BIN_EXE_shoal"))
            .args(format!("backup {args} --bucket s3://b/p --endpoint {}", self.endpoint).split(' '))
            .current_dir(self.folder.path())
            .env_clear()
            .env("SHOAL_HOST", format!("unix://{}", self.path("absent").display()))
            .envs([("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret")])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        wait_for_exit(child.expect("the program starts")).await
    }

    /// Responds as a cluster that has this bucket as a target.
    fn manager_response(&self, method: &str) -> Vec<u8> {
        let row = |key: &String| wire::BackupRow {
            target: "offsite".to_owned(),
            key: key.clone(),
            prefix: "p".to_owned(),
            size_bytes: self.object.len() as u64,
            has_warning: self.fault == Fault::Unproved,
            ..Default::default()
        };
        match method {
            "ListBackups" => wire::ListBackupsResponse {
                backups: self.keys.iter().map(row).collect(),
                errors: Vec::new(),
            }
            .encode_to_vec(),
            "GetBackupUrl" => wire::BackupUrl {
                url: format!("{}/signed", self.endpoint),
                roots_pem: None,
            }
            .encode_to_vec(),
            _ => Vec::new(),
        }
    }

    fn restore_args(&self) -> String {
        format!("backup restore db --node h3 -i {}", self.path("key").display())
    }

    async fn restore(self: Arc<Self>) -> (TempDir, Output) {
        let (folder, child) = start(&self.restore_args(), move |method| {
            Ok(self.manager_response(method))
        });
        (folder, wait_for_exit(child).await)
    }
}

/// The concatenated messages of a `RestoreVolume` call.
#[derive(Clone, PartialEq, prost::Message)]
struct RestoreMessages {
    #[prost(message, optional, tag = "1")]
    start: Option<wire::RestoreVolumeStart>,
    #[prost(bytes = "vec", repeated, tag = "2")]
    pieces: Vec<Vec<u8>>,
}

pub(super) fn received<M: prost::Message + Default>(folder: &TempDir, method: &str) -> Option<M> {
    let bytes = std::fs::read(folder.path().join(method)).ok()?;
    Some(M::decode(bytes.as_slice()).expect("the request is valid"))
}

fn name(kind: BackupKind, at_ms: u64) -> BackupName {
    BackupName {
        cluster: ClusterId::new(Timestamp::ZERO, 1),
        kind,
        volume: "db".to_owned(),
        node: "h2".to_owned(),
        created_at: Timestamp::from_ms(at_ms),
    }
}

/// Returns a volume's backup that is longer than the CLI's queues.
fn archive() -> Vec<u8> {
    let data = b"the files".repeat(100_000);
    let mut sum = Checksum::default();
    sum.update(&data);
    [data.as_slice(), &sum.finish()].concat()
}

/// Returns all that the command printed.
#[track_caller]
pub(super) fn assert_exit(output: &Output, code: i32, expected: &str) -> String {
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(text.contains(expected), "{text}");
    assert_eq!(output.status.code(), Some(code), "{text}");
    text.into_owned()
}

#[tokio::test]
async fn restore_streams_the_latest_backup_decrypted() {
    let names = [1, 3, 2].map(|at| name(BackupKind::Files, at));
    let bucket = MockBucket::start(&names, &archive(), Fault::None).await;
    let (folder, output) = bucket.restore().await;
    assert_exit(&output, 0, "restored backup 19700101T000000.003Z of volume db");
    let signed: wire::GetBackupUrlRequest = received(&folder, "GetBackupUrl").unwrap();
    assert_eq!(signed.key, names[1].key("p"));
    let sent: RestoreMessages = received(&folder, "RestoreVolume").unwrap();
    assert_eq!(sent.start.unwrap().node, "h3");
    assert!(sent.pieces.iter().all(|piece| piece.len() <= 64 << 10));
    assert!(sent.pieces.concat() == archive());
}

#[tokio::test]
async fn future_backup_is_flagged_and_not_chosen() {
    let names = [1, 9_000_000_000_000].map(|at| name(BackupKind::Files, at));
    let bucket = MockBucket::start(&names, &archive(), Fault::None).await;
    assert_exit(&bucket.run("ls").await, 0, "is dated in the future");
    let id = names[1].id();
    assert_exit(&bucket.run(&format!("verify db -i key --id {id}")).await, 0, &id);
    assert_exit(
        &bucket.restore().await.1,
        0,
        "restored backup 19700101T000000.001Z",
    );
}

#[tokio::test]
async fn unreadable_backup_replaces_no_volume_and_no_file() {
    let archive = archive();
    for (fault, plaintext, expected) in [
        (Fault::WrongKey, &archive[..], "not encrypted to any key"),
        (Fault::Truncated, &archive[..], "truncated"),
        (Fault::Cut, &archive[..], "the download broke off"),
        (Fault::None, &archive[1..], "altered"),
    ] {
        let bucket = MockBucket::start(&[name(BackupKind::Files, 1)], plaintext, fault).await;
        assert_exit(&bucket.run("verify db -i key").await, FAILURE, expected);
        std::fs::write(bucket.path("out"), "older").unwrap();
        assert_exit(&bucket.run("download db -i key -o out").await, FAILURE, expected);
        assert_eq!(std::fs::read(bucket.path("out")).unwrap(), b"older");
        assert_eq!(std::fs::read_dir(&bucket.folder).unwrap().count(), 2);

        let (folder, output) = bucket.restore().await;
        assert!(assert_exit(&output, FAILURE, expected).contains("the volume is unchanged"));
        let sent: Option<RestoreMessages> = received(&folder, "RestoreVolume");
        assert!(fault != Fault::WrongKey || sent.is_none());
        assert!(sent.unwrap_or_default().pieces.concat().len() < plaintext.len());
    }
}

#[tokio::test]
async fn interrupted_restore_reports_an_unchanged_volume() {
    let bucket = MockBucket::start(&[name(BackupKind::Files, 1)], &archive(), Fault::Stalled).await;
    let (called, mut calls) = tokio::sync::mpsc::unbounded_channel();
    let (_folder, child) = start(&bucket.restore_args(), move |method| {
        if method == "RestoreVolume" {
            called.send(()).ok();
        }
        Ok(bucket.manager_response(method))
    });
    let pid = Pid::from_child(&child);
    tokio::spawn(async move {
        if calls.recv().await.is_some() {
            kill_process(pid, Signal::INT).unwrap();
        }
    });
    assert_exit(
        &wait_for_exit(child).await,
        INTERRUPTED,
        "the volume is unchanged",
    );
}

#[tokio::test]
async fn download_with_a_warning_replaces_no_file() {
    let bucket = MockBucket::start(&[name(BackupKind::Files, 1)], &archive(), Fault::Unproved).await;
    std::fs::write(bucket.path("good"), "older").unwrap();
    for (file, code, expected) in [
        ("good", FAILURE, "does not replace"),
        ("new", 0, "ended with a warning"),
    ] {
        let (key, file) = (bucket.path("key"), bucket.path(file));
        let args = format!("backup download db -i {} -o {}", key.display(), file.display());
        let manager = Arc::clone(&bucket);
        let output = run(&args, move |method| Ok(manager.manager_response(method)));
        assert_exit(&output.await, code, expected);
    }
    assert_eq!(std::fs::read(bucket.path("good")).unwrap(), b"older");
    assert_eq!(std::fs::read(bucket.path("good.unproved")).unwrap(), archive());
}

#[tokio::test]
async fn command_output_is_downloaded_plain_and_never_restored() {
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(b"SELECT 1;").unwrap();
    let names = [name(BackupKind::Files, 1), name(BackupKind::Output, 2)];
    let bucket = MockBucket::start(&names, &gzip.finish().unwrap(), Fault::None).await;
    assert_exit(
        &bucket.run("download db -i key -o ./key").await,
        USAGE,
        "overwrite the private key",
    );
    let output = bucket.run("download db -i key -o -").await;
    assert_exit(&output, 0, "verified");
    assert_eq!(output.stdout, b"SELECT 1;");
    let (folder, output) = bucket.restore().await;
    assert_exit(&output, FAILURE, "shoal backup download db --id");
    assert!(!folder.path().join("RestoreVolume").exists());
}

#[tokio::test]
async fn state_is_downloaded_encrypted_once_its_cluster_is_chosen() {
    let ours = name(BackupKind::Cluster, 1);
    let other = BackupName {
        cluster: ClusterId::new(Timestamp::ZERO, 2),
        ..name(BackupKind::Cluster, 2)
    };
    let (cluster, id) = (ours.cluster, ours.id());
    let manifest = Manifest {
        version: "0.3.0".to_owned(),
        level: 4,
        cluster,
        created_at: Timestamp::ZERO,
        index: 1,
        contents: Vec::new(),
        stacks: Vec::new(),
    };
    let bucket = MockBucket::start(
        &[ours, other],
        &[manifest.to_line(), archive()].concat(),
        Fault::None,
    )
    .await;
    assert_exit(&bucket.run("ls").await, 0, &cluster.to_string());
    assert_exit(
        &bucket.run("download --cluster -o out").await,
        USAGE,
        "select one with --cluster-id",
    );
    assert_exit(
        &bucket.run("verify db -i key").await,
        FAILURE,
        "volume db has no backup",
    );
    for choice in [format!("--cluster-id {cluster}"), format!("--id {id} -i key")] {
        assert_exit(
            &bucket.run(&format!("download --cluster -o out {choice}")).await,
            0,
            &id,
        );
        assert!(std::fs::read(bucket.path("out")).unwrap() == bucket.object);
    }
}

#[tokio::test]
async fn unreachable_target_may_hold_the_latest_backup() {
    let bucket = MockBucket::start(&[name(BackupKind::Files, 1)], b"", Fault::None).await;
    let failed = wire::ListBackupsResponse {
        backups: Vec::new(),
        errors: vec!["target far is down".to_owned()],
    };
    let listing = [bucket.manager_response("ListBackups"), failed.encode_to_vec()].concat();
    for line in ["backup ls", &bucket.restore_args()] {
        assert_exit(
            &run(line, only("ListBackups", listing.clone())).await,
            FAILURE,
            "target far is down",
        );
    }
}

/// Returns a responder with one response that is not the default.
fn only(wanted: &'static str, response: Vec<u8>) -> impl Fn(&str) -> Result<Vec<u8>, Status> {
    move |method| {
        Ok(match method {
            "GetClusterStatus" => wire::ClusterStatus {
                level: 4,
                ..Default::default()
            }
            .encode_to_vec(),
            "StartBackup" => wire::BackupStarted {
                target: "offsite".to_owned(),
                run: 2,
            }
            .encode_to_vec(),
            _ if method == wanted => response.clone(),
            _ => Vec::new(),
        })
    }
}

#[tokio::test]
async fn private_key_in_an_argument_is_neither_sent_nor_printed() {
    let key = age::pq::Identity::generate().to_string();
    for command in [ADD, "backup verify db --identity"] {
        let (folder, child) = start(&format!("{command} {}", key.expose_secret()), |_| Ok(Vec::new()));
        let text = assert_exit(&wait_for_exit(child).await, USAGE, "is a private key");
        assert!(!text.contains(key.expose_secret()));
        assert!(!folder.path().join("PutBackupTarget").exists());
    }
}

#[tokio::test]
async fn target_gets_defaults_and_an_update_keeps_other_settings() {
    let put = async |line: &str, targets| {
        let listing = wire::ListBackupTargetsResponse { targets }.encode_to_vec();
        let (folder, child) = start(line, only("ListBackupTargets", listing));
        assert_exit(&wait_for_exit(child).await, 0, "offsite");
        received::<wire::PutBackupTargetRequest>(&folder, "PutBackupTarget").unwrap()
    };
    let added = put(
        &format!("{ADD} {RECIPIENT} --virtual-hosts --region r --time-zone Asia/Tokyo"),
        Vec::new(),
    )
    .await;
    let mut spec = added.spec.clone().unwrap();
    assert_eq!(spec.location.as_ref().unwrap().prefix, "p");
    assert_eq!(spec.min_age_ms, 7 * 86_400_000);
    let unlimited = put(&format!("{ADD} {RECIPIENT} --min-age 0"), Vec::new()).await;
    assert_eq!(unlimited.spec.unwrap().min_age_ms, 0);
    let cron = &mut spec.cluster_schedule.as_mut().unwrap().cron;
    assert_eq!(std::mem::replace(cron, "@hourly".to_owned()), "@daily");
    let row = wire::BackupTargetRow {
        name: added.name,
        version: 7,
        spec: added.spec,
        volumes: Vec::new(),
    };
    let updated = put(
        "backup target update offsite --cluster-schedule @hourly",
        vec![row],
    )
    .await;
    assert_eq!((updated.spec, updated.version), (Some(spec), Some(7)));
}

#[tokio::test]
async fn run_reports_its_own_result_and_not_an_earlier_one() {
    // The run that the command starts has the number 2.
    for (line, succeeded, failed, code, expected) in [
        ("backup run db", 2, 1, 0, "backed up volume db"),
        ("backup run db", 1, 2, 5, "no such database"),
        ("backup run db --timeout 1s", 1, 1, TIMED_OUT, "continues"),
        ("backup status", 1, 2, 0, "no such database"),
    ] {
        let series = vec![wire::BackupSeriesRow {
            volume: "db".to_owned(),
            run: Some(2),
            last_success: Some(wire::BackupSuccess {
                run: succeeded,
                ..Default::default()
            }),
            last_failure: Some(wire::BackupFailure {
                run: failed,
                output: "no such database".to_owned(),
                ..Default::default()
            }),
            ..Default::default()
        }];
        let response = wire::ListBackupSeriesResponse { series }.encode_to_vec();
        assert_exit(
            &run(line, only("ListBackupSeries", response)).await,
            code,
            expected,
        );
    }
}

#[tokio::test]
async fn volume_without_its_stack_prefix_gets_a_suggestion() {
    let mut stored = name(BackupKind::Files, 1);
    stored.volume = "shop_db".to_owned();
    let bucket = MockBucket::start(&[stored], &archive(), Fault::None).await;
    assert_exit(
        &bucket.run("verify db -i key").await,
        FAILURE,
        "did you mean shop_db?",
    );
    assert_exit(&bucket.restore().await.1, FAILURE, "did you mean shop_db?");
}
