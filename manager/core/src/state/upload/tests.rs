//! Tests for the chunked upload, expiry and eviction of blobs, which hold the content of secrets and configs
//! and are addressed by digest.

use shoal_proto::digest::Digest;
use shoal_proto::object::config::Config;
use shoal_proto::object::content::ContentVersion;

use crate::fixture::Fixture;
use crate::state::blob::{BLOB_BYTES_MAX, BLOB_RETENTION_MS, Chunk};
use crate::state::{Change, Conflict, Guard, ObjectKey, Transaction, TransactionResult};

/// Returns the chunk with the bytes `from..to` of the blob `whole`.
fn chunk(whole: &[u8], from: usize, to: usize) -> Chunk {
    Chunk {
        digest: Digest::of(whole),
        total_bytes: whole.len() as u64,
        offset: from as u64,
        bytes: whole[from..to].to_vec().into(),
    }
}

fn upload(fixture: &mut Fixture, chunk: Chunk) -> TransactionResult {
    fixture.transaction(|transaction| {
        transaction.change(Change::BlobChunk(chunk));
    })
}

fn check_guard(fixture: &mut Fixture, guard: Guard) -> TransactionResult {
    fixture.transaction(|transaction| {
        transaction.guard(guard);
    })
}

#[test]
fn blob_is_available_after_its_last_chunk() {
    let mut fixture = Fixture::new();
    let whole = b"0123456789";
    let digest = Digest::of(whole);
    upload(&mut fixture, chunk(whole, 0, 4)).unwrap();
    assert_eq!(
        check_guard(&mut fixture, Guard::HasBlob(digest)),
        Err(Conflict::BlobMissing(digest))
    );
    // Repeating a chunk is harmless, before and after the blob is complete.
    upload(&mut fixture, chunk(whole, 0, 4)).unwrap();
    upload(&mut fixture, chunk(whole, 4, 10)).unwrap();
    upload(&mut fixture, chunk(whole, 4, 10)).unwrap();
    assert!(check_guard(&mut fixture, Guard::HasBlob(digest)).is_ok());
    assert_eq!(&*fixture.state.blob(&digest).unwrap().bytes.0, whole);
}

#[test]
fn rejects_gaps_and_digest_mismatches() {
    let mut fixture = Fixture::new();
    let whole = b"0123456789";
    let digest = Digest::of(whole);
    upload(&mut fixture, chunk(whole, 0, 4)).unwrap();
    let gap = Err(Conflict::BlobGap {
        digest,
        have: 4,
        offset: 6,
    });
    assert_eq!(upload(&mut fixture, chunk(whole, 6, 10)), gap);
    let wrong = Chunk {
        bytes: b"xxxxxx".to_vec().into(),
        ..chunk(whole, 4, 10)
    };
    assert_eq!(upload(&mut fixture, wrong), Err(Conflict::BlobDigest(digest)));
    assert!(upload(&mut fixture, chunk(whole, 4, 10)).is_ok());
}

#[test]
fn rejects_an_oversized_blob() {
    let mut fixture = Fixture::new();
    let large = Chunk {
        total_bytes: BLOB_BYTES_MAX as u64 + 1,
        ..chunk(b"ab", 0, 1)
    };
    let error = upload(&mut fixture, large).unwrap_err();
    assert_eq!(
        error.to_string(),
        "size of the secret or config in bytes (1024001) exceeds the limit of 1024000"
    );
}

#[test]
fn blob_expires_an_hour_after_its_last_reference() {
    let mut fixture = Fixture::new();
    let digest = Digest::of(b"ab");
    upload(&mut fixture, chunk(b"ab", 0, 2)).unwrap();
    let id = fixture.ids.config(fixture.now);
    let version = ContentVersion {
        id: fixture.ids.version(fixture.now),
        number: 1,
        digest,
        size_bytes: 2,
        created_at: fixture.now,
        form: shoal_proto::object::content::ContentForm::Plain,
    };
    fixture.put(Config {
        id,
        meta: Default::default(),
        stack: None,
        name: "c".to_owned(),
        labels: Default::default(),
        versions: vec![version],
    });
    // A referenced blob never expires. `expired_blobs` returns the expired blobs and the time of the next
    // expiry.
    fixture.now = fixture.now + 2 * BLOB_RETENTION_MS;
    assert_eq!(fixture.state.expired_blobs(fixture.now), (vec![], None));
    let used = Err(Conflict::BlobUsed {
        digest,
        by: ObjectKey::Config(id),
    });
    assert_eq!(check_guard(&mut fixture, Guard::BlobUnused(digest)), used);
    // Deleting the config starts the retention period.
    let config = fixture.state.config(id).unwrap().clone();
    let mut transaction = Transaction::new();
    transaction.delete(config);
    fixture.transactions(vec![transaction]);
    let expires_at = fixture.now + BLOB_RETENTION_MS;
    assert_eq!(
        fixture.state.expired_blobs(fixture.now),
        (vec![], Some(expires_at))
    );
    assert_eq!(fixture.state.expired_blobs(expires_at), (vec![digest], None));
    fixture
        .transaction(|transaction| {
            transaction
                .guard(Guard::BlobUnused(digest))
                .change(Change::BlobDelete(digest));
        })
        .unwrap();
    assert!(fixture.state.blob(&digest).is_none());
}

#[test]
fn debug_output_hides_blob_content() {
    // 104 and 117 are the first two bytes of the content.
    let printed = format!("{:?}", Change::BlobChunk(chunk(b"hunter2", 0, 7)));
    assert!(
        printed.contains("7 bytes") && !printed.contains("104, 117"),
        "{printed}"
    );
}

#[test]
fn evicts_unused_blobs_for_a_new_upload() {
    let mut fixture = Fixture::new();
    let size = BLOB_BYTES_MAX as u64;
    let first_chunk = |number: u64| Chunk {
        digest: Digest::of(&number.to_be_bytes()),
        total_bytes: size,
        offset: 0,
        bytes: vec![0].into(),
    };
    assert_eq!(fixture.state.blobs_to_evict(size), []);
    // Start uploads until the store is full. Each counts with its declared size.
    let rejected = (0..)
        .find(|number| upload(&mut fixture, first_chunk(*number)).is_err())
        .unwrap();
    let evicted = fixture.state.blobs_to_evict(size);
    assert_eq!(evicted.len(), 1);
    fixture
        .transaction(|transaction| {
            transaction.change(Change::BlobDelete(evicted[0]));
        })
        .unwrap();
    upload(&mut fixture, first_chunk(rejected)).unwrap();
}
