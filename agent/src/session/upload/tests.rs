//! Tests of uploads from the fake Engine to a local HTTP server. The test plays the leader.

use std::assert_matches;
use std::io::Read as _;

use age::secrecy::ExposeSecret as _;
use bytes::Bytes;
use shoal_proto::backup::BackupVerifier;
use shoal_proto::cluster_backup::{BackupError, decrypt_with_identity};
use shoal_proto::object::task::DesiredState;
use tempfile::NamedTempFile;
use tokio::net::TcpListener;

use super::*;
use crate::engine::fake::FakeEngine;
use crate::testing::{SimulatedNode, assigned, cluster};

struct UploadFixture {
    engine: FakeEngine,
    identity: NamedTempFile,
    recipients: Vec<String>,
}

impl UploadFixture {
    fn new() -> Self {
        let mut node = SimulatedNode::new();
        node.assign(vec![assigned(1, DesiredState::Running)]);
        node.settle();
        node.engine.put_files("db", b"rows");
        let (key, identity) = (age::pq::Identity::generate(), NamedTempFile::new().unwrap());
        std::fs::write(&identity, key.to_string().expose_secret()).unwrap();
        Self {
            engine: FakeEngine::new(node.engine),
            identity,
            recipients: vec![key.to_public().to_string()],
        }
    }

    /// Returns the decrypted object, and the reported standard error.
    async fn upload(&self, command: &[&str]) -> (Result<Vec<u8>>, Vec<u8>) {
        let (store, mut stored) = mpsc::unbounded_channel();
        let router = axum::Router::new().fallback(move |headers: axum::http::HeaderMap, part: Bytes| {
            assert!(!headers.contains_key("content-md5"), "this leader signs none");
            store.send(part).ok();
            std::future::ready([("etag", "1")])
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, router).into_future());

        let engine: Arc<dyn Engine> = Arc::new(self.engine.clone());
        let params = wire::UploadBackup {
            volume: "db".to_owned(),
            command: command.iter().map(ToString::to_string).collect(),
            task_id: engine.list(cluster()).await.unwrap()[0].task.to_string(),
            recipients: self.recipients.clone(),
            ..Default::default()
        };
        let (urls, input) = mpsc::channel(1);
        urls.send(BulkInput::PartUrl(wire::PartUrl {
            url,
            next_part_bytes: 0,
        }))
        .await
        .unwrap();
        let (out, mut responses) = mpsc::channel(8);
        let result = run(&engine, cluster(), &Responder { out, request: 1 }, params, input).await;
        let mut stderr = Vec::new();
        while let Some(up) = responses.recv().await {
            if let Some(Up::Piece(piece)) = up.message
                && piece.stderr
            {
                stderr = piece.bytes;
            }
        }
        (
            result.map(|()| self.decrypt(&stored.try_recv().unwrap()).unwrap()),
            stderr,
        )
    }

    fn decrypt(&self, object: &[u8]) -> Result<Vec<u8>, BackupError> {
        let mut plaintext = Vec::new();
        decrypt_with_identity(object, self.identity.path())?
            .read_to_end(&mut plaintext)
            .map_err(BackupError::from_io)?;
        Ok(plaintext)
    }

    async fn wait_for_call(&self, call: &str) {
        while !self.engine.with(|core| core.calls.contains(&call.to_owned())) {
            tokio::task::yield_now().await;
        }
    }
}

fn gunzip(bytes: &[u8]) -> String {
    std::io::read_to_string(flate2::read::GzDecoder::new(bytes)).unwrap()
}

#[tokio::test]
async fn files_arrive_as_an_encrypted_volume_backup() {
    let backup = UploadFixture::new().upload(&[]).await.0.unwrap();
    assert_eq!(gunzip(&backup), "rows");
    let mut verifier = BackupVerifier::default();
    verifier.update(&backup);
    assert_eq!(verifier.finish(), Ok(()));
}

#[tokio::test]
async fn stores_only_the_standard_output_of_a_command() {
    let (backup, stderr) = UploadFixture::new().upload(&["exit", "0"]).await;
    assert_eq!(gunzip(&backup.unwrap()), "out\n");
    assert!(stderr.is_empty());
}

#[tokio::test]
async fn failed_or_silent_command_fails_the_backup() {
    let fixture = UploadFixture::new();
    let (result, stderr) = fixture.upload(&["exit", "3"]).await;
    let reason = result.unwrap_err().to_string();
    assert!(reason.contains("code 3") && !reason.contains("err"), "{reason}");
    assert_eq!(stderr, b"err\n");
    let reason = fixture.upload(&["exit"]).await.0.unwrap_err().to_string();
    assert!(reason.contains("printed nothing"), "{reason}");
}

#[tokio::test]
async fn cancellation_terminates_the_command() {
    let fixture = UploadFixture::new();
    tokio::select! {
        result = fixture.upload(&["sleep"]) => panic!("{result:?}"),
        () = fixture.wait_for_call("exec sleep") => {}
    }
    let hung_up = fixture.wait_for_call("hang up x0");
    tokio::time::timeout(std::time::Duration::from_secs(30), hung_up)
        .await
        .unwrap();
}

#[tokio::test]
async fn parts_have_the_requested_size_and_need_each_other_and_the_key() {
    let fixture = UploadFixture::new();
    // Parts of one byte divide the backup exactly.
    for (part_bytes, joined, length) in [(1, 0, 10), (30_000, 0, 150_000), (10_000, 30_000, 150_000)] {
        let (sender, chunks) = mpsc::channel(1);
        sender.send(vec![7; length].into()).await.unwrap();
        drop(sender);
        let encryption = Encryption::to_recipients(&fixture.recipients).unwrap();
        let mut parts = volumes::encrypt(encryption, chunks, part_bytes);
        let mut object = Vec::new();
        while let Some(part) = EncryptedPart::join(&mut parts, joined).await {
            if part.is_last {
                assert_matches!(fixture.decrypt(&object), Err(BackupError::Damaged));
            } else {
                assert_eq!(part.bytes.len(), joined.max(part_bytes));
            }
            object.extend(part.bytes);
        }
        assert_eq!(fixture.decrypt(&object).unwrap(), vec![7; length]);
        assert_matches!(
            UploadFixture::new().decrypt(&object),
            Err(BackupError::WrongIdentity)
        );
    }
}
