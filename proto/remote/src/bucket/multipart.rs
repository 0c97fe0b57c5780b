//! The steps of a multipart upload that need the credentials, and the sizes of its parts.

use bytes::Bytes;
use http::Method;
use rusty_s3::S3Action as _;

use super::error::{BucketError, element};
use super::request::Backoff;
use super::{Bucket, PartSender, URL_LIFETIME, download, sign_put};

/// The size of the first parts. Later ones are multiples of it.
pub const PART_BYTES: usize = 16 << 20;
/// A part stays in memory until the bucket has it.
pub const PART_BYTES_MAX: usize = 4 * PART_BYTES;
/// S3's limit for the parts of one object.
pub const PARTS_MAX: u16 = 10_000;
const PARTS_PER_SIZE: usize = 16;
/// The providers that accept parts of different sizes.
const UNEQUAL_PARTS_DOMAINS: [&str; 4] = [
    ".amazonaws.com",
    ".googleapis.com",
    ".backblazeb2.com",
    ".scw.cloud",
];

/// An object that is being written in parts. It is in no listing until it is completed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MultipartUpload {
    pub key: String,
    pub id: String,
}

/// Chooses the sizes of the parts of one upload, whose total size is unknown.
///
/// Scaleway allows only 1,000 parts, so parts must grow. Cloudflare R2 requires equal parts, and reports that only at
/// the end. Parts therefore grow where that is known to work, and on a server that refuses the highest part number.
#[derive(Debug, Default)]
pub struct PartSizer {
    grows: Option<bool>,
}

impl PartSizer {
    /// Returns the size of the part that follows `stored` others.
    pub async fn part_bytes(&mut self, bucket: &Bucket, upload: &MultipartUpload, stored: usize) -> usize {
        if self.grows.is_none() && stored.is_multiple_of(PARTS_PER_SIZE) && stored > 0 {
            self.grows = bucket.should_grow_parts(upload).await;
        }
        match self.grows {
            Some(true) => (stored / PARTS_PER_SIZE + 1).min(PART_BYTES_MAX / PART_BYTES) * PART_BYTES,
            _ => PART_BYTES,
        }
    }
}

impl Bucket {
    pub async fn create_upload(&self, key: &str) -> Result<MultipartUpload, BucketError> {
        let url = self
            .s3
            .create_multipart_upload(Some(&self.credentials), key)
            .sign(URL_LIFETIME);
        let text = self
            .call(Method::POST, url.as_str(), Bytes::new(), Backoff::PATIENT)
            .await?;
        Ok(MultipartUpload {
            key: key.to_owned(),
            id: element(&text, "UploadId").ok_or_else(BucketError::not_s3)?,
        })
    }

    /// Returns a secret URL for a [`PartSender`], for the part that follows `stored` others.
    pub fn part_url(
        &self,
        upload: &MultipartUpload,
        stored: usize,
        checksum: Option<&str>,
    ) -> Result<String, BucketError> {
        let Ok(number @ ..=PARTS_MAX) = u16::try_from(stored + 1) else {
            return Err(BucketError::permanent(format!(
                "the compressed backup exceeds the limit of {PARTS_MAX} parts: split the volume, or use `shoal volume backup`"
            )));
        };
        let action = self
            .s3
            .upload_part(Some(&self.credentials), &upload.key, number, &upload.id);
        Ok(sign_put(action, checksum))
    }

    pub fn part_sender(&self) -> PartSender {
        let mut sender = PartSender::new(self.client.clone());
        sender.retry_cause = self.retry_cause.clone();
        sender
    }

    /// Tries the highest part number in a separate upload. Returns `None` if the server is failing.
    async fn should_grow_parts(&self, upload: &MultipartUpload) -> Option<bool> {
        if accepts_unequal_parts(self.s3.base_url().host_str()?) {
            return Some(true);
        }
        let probe = self.create_upload(&format!("{}.probe", upload.key)).await.ok()?;
        let mut signer = |checksum: Option<&str>| self.part_url(&probe, usize::from(PARTS_MAX) - 1, checksum);
        let sent = self
            .part_sender()
            .send(&mut signer, Bytes::from_static(&[0; 1_024]))
            .await;
        if let Err(error) = self.abort_upload(&probe).await {
            tracing::warn!(key = probe.key, %error, "cannot abort the upload that probed the bucket");
        }
        match sent {
            Ok(_) => Some(false),
            Err(error) => (!error.is_transient()).then_some(true),
        }
    }

    /// Joins the parts into an object of `size_bytes`.
    ///
    /// The request may succeed although its response is lost, and a repeat then finds no upload. No other upload has
    /// the same key, so the object in a listing also shows success.
    pub async fn complete_upload(
        &self,
        upload: &MultipartUpload,
        etags: &[String],
        size_bytes: u64,
    ) -> Result<(), BucketError> {
        let (mut backoff, mut unanswered) = (Backoff::PATIENT, None::<BucketError>);
        loop {
            let joined = self.join_parts(upload, etags).await;
            match self.listed_size(&upload.key).await {
                Some(listed) if listed == size_bytes => return Ok(()),
                Some(_) if joined.is_ok() => return self.check_length(&upload.key, size_bytes).await,
                _ => {}
            }
            let error = match joined {
                // The credentials may lack the right to list.
                Ok(()) => return Ok(()),
                // The server may still be working on an earlier request.
                Err(error) if error.is_gone() => unanswered.unwrap_or(error),
                Err(error) => error,
            };
            unanswered = Some(error.clone());
            backoff.pause(error).await?;
        }
    }

    async fn join_parts(&self, upload: &MultipartUpload, etags: &[String]) -> Result<(), BucketError> {
        let (url, body) = {
            let etags = etags.iter().map(String::as_str);
            let action =
                self.s3
                    .complete_multipart_upload(Some(&self.credentials), &upload.key, &upload.id, etags);
            (action.sign(URL_LIFETIME), action.body())
        };
        let body =
            body.map_err(|error| BucketError::permanent(format!("cannot list the upload's parts: {error}")))?;
        let text = self
            .call(Method::POST, url.as_str(), body.into(), Backoff::NONE)
            .await?;
        if text.contains("<CompleteMultipartUploadResult") {
            Ok(())
        } else if text.trim().is_empty() || text.trim().ends_with("?>") {
            // AWS sends white space while it works.
            Err(BucketError::transient(
                "the bucket's server did not confirm the upload: run the backup again",
            ))
        } else {
            Err(BucketError::not_s3())
        }
    }

    async fn listed_size(&self, key: &str) -> Option<u64> {
        let page = self.list_page(key, None, Backoff::NONE).await.ok()?;
        page.contents.iter().find(|object| object.key == key)?.size
    }

    /// Deletes an object of the wrong length. A listing does not settle that, because a gateway may list the size
    /// after its own encryption.
    async fn check_length(&self, key: &str, sent: u64) -> Result<(), BucketError> {
        let length = download(&self.client, &self.download_url(key))
            .await?
            .body
            .length();
        let Some(length) = length.filter(|length| *length != sent) else {
            return Ok(());
        };
        if let Err(error) = self.delete(key).await {
            tracing::warn!(key, %error, "cannot delete a backup that has the wrong size");
        }
        Err(BucketError::permanent(format!(
            "the bucket stored {length} bytes of a backup of {sent}: check the server's log, and run the backup again"
        )))
    }

    /// Deletes the parts. Succeeds if the upload was already completed or aborted.
    pub async fn abort_upload(&self, upload: &MultipartUpload) -> Result<(), BucketError> {
        let action = self
            .s3
            .abort_multipart_upload(Some(&self.credentials), &upload.key, &upload.id);
        self.remove(action.sign(URL_LIFETIME).as_str()).await
    }
}

pub(super) fn accepts_unequal_parts(host: &str) -> bool {
    UNEQUAL_PARTS_DOMAINS.iter().any(|domain| host.ends_with(domain))
}
