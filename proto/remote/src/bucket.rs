//! A client for an S3-compatible bucket.
//!
//! Every request uses a presigned URL. A [`Bucket`] has the credentials and signs. [`put_part`] and [`download`]
//! need only a URL, so agents and the CLI move the data without the credentials. Keys include the location's prefix.

mod error;

use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, ETAG};
use http::{Method, Request, Response};
pub use rusty_s3::Credentials;
use rusty_s3::actions::ListObjectsV2;
use rusty_s3::{S3Action as _, UrlStyle};
use shoal_proto::spec::backup::BucketLocation;

pub use self::error::BucketError;
use self::error::element;
use crate::http_client::{Download, HttpClient};
use crate::layout::BackupName;

/// The size of every part but the last. Some stores, such as Cloudflare R2, require equal parts.
pub const PART_BYTES: usize = 16 << 20;
/// S3's limit for the parts of one object.
pub const PARTS_MAX: u16 = 10_000;
/// The time within which a request with a presigned URL must start.
const URL_LIFETIME: Duration = Duration::from_secs(3_600);
/// Keeps a page of long keys within the HTTP client's limit for a response.
const PAGE_KEYS: usize = 500;
const PAGES_MAX: usize = 1_000;
/// Seconds before each repeat of a request that may succeed later. A lost part wastes a whole backup.
const RETRY_DELAYS: &[u64] = &[1];
const PART_RETRY_DELAYS: &[u64] = &[1, 2, 4, 8];

/// Parses `NAME=value` lines, as in an environment file or an AWS credentials file with one profile.
pub fn parse_credentials(content: &[u8]) -> Result<Credentials, BucketError> {
    let text = std::str::from_utf8(content).unwrap_or_default();
    let value = |wanted: &str| {
        text.lines()
            .filter_map(|line| line.trim().trim_start_matches("export ").split_once('='))
            .find(|(name, _)| name.trim().eq_ignore_ascii_case(wanted))
            .map(|(_, value)| value.trim().trim_matches(['"', '\'']))
            .filter(|value| !value.is_empty())
    };
    match ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"].map(value) {
        [Some(key), Some(secret), None] => Ok(Credentials::new(key, secret)),
        [Some(key), Some(secret), Some(token)] => Ok(Credentials::new_with_token(key, secret, token)),
        _ => Err(BucketError::permanent(
            "the credentials need the two lines AWS_ACCESS_KEY_ID=... and AWS_SECRET_ACCESS_KEY=...",
        )),
    }
}

/// A backup in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredBackup {
    pub name: BackupName,
    pub key: String,
    pub size_bytes: u64,
}

/// An object that is being written in parts. It is in no listing until it is completed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MultipartUpload {
    pub key: String,
    pub id: String,
}

#[derive(Clone)]
pub struct Bucket {
    s3: rusty_s3::Bucket,
    prefix: String,
    credentials: Credentials,
    client: HttpClient,
}

impl Bucket {
    /// Sends no request. Fails if the endpoint or the roots are invalid.
    pub fn new(location: &BucketLocation, credentials: Credentials) -> Result<Self, BucketError> {
        let (style, remedy) = if location.virtual_hosts {
            (
                UrlStyle::VirtualHost,
                "--virtual-hosts needs a URL with a host name, and a bucket name in lower case",
            )
        } else {
            (
                UrlStyle::Path,
                "pass a URL such as https://s3.eu-central-1.amazonaws.com",
            )
        };
        let s3 = location.endpoint.parse().ok().and_then(|endpoint| {
            rusty_s3::Bucket::new(endpoint, style, location.bucket.clone(), location.region.clone()).ok()
        });
        Ok(Self {
            s3: s3.ok_or_else(|| BucketError::permanent(format!("the endpoint is invalid: {remedy}")))?,
            prefix: location.prefix.clone(),
            credentials,
            client: HttpClient::new(location.roots_pem.as_deref()).map_err(BucketError::permanent)?,
        })
    }

    /// Lists the backups whose keys start with `directory`, oldest first. Other objects are left out.
    pub async fn list(&self, directory: &str) -> Result<Vec<StoredBackup>, BucketError> {
        let mut action = self.s3.list_objects_v2(Some(&self.credentials));
        action.with_prefix(directory);
        action.with_max_keys(PAGE_KEYS);
        let mut backups = Vec::new();
        for _ in 0..PAGES_MAX {
            let text = self
                .call(Method::GET, action.sign(URL_LIFETIME).as_str(), Bytes::new())
                .await?;
            let page = ListObjectsV2::parse_response(&text).map_err(|_| BucketError::not_s3())?;
            let objects = page
                .contents
                .into_iter()
                .filter(|object| object.key.starts_with(directory));
            backups.extend(objects.filter_map(|object| {
                Some(StoredBackup {
                    name: BackupName::parse(&self.prefix, &object.key)?,
                    size_bytes: object.size.unwrap_or_default(),
                    key: object.key,
                })
            }));
            let Some(token) = page.next_continuation_token else {
                backups.sort_by_key(|backup| backup.name.created_at);
                return Ok(backups);
            };
            action.with_continuation_token(token);
        }
        Err(BucketError::permanent(
            "the bucket has too many objects to list: give the backups a prefix of their own",
        ))
    }

    /// Stores an object of up to 5 GiB in one request.
    pub async fn put(&self, key: &str, content: Bytes) -> Result<(), BucketError> {
        let url = self
            .s3
            .put_object(Some(&self.credentials), key)
            .sign(URL_LIFETIME);
        etag(&send(&self.client, Method::PUT, url.as_str(), content, RETRY_DELAYS).await?).map(drop)
    }

    /// Succeeds if the object does not exist.
    pub async fn delete(&self, key: &str) -> Result<(), BucketError> {
        let url = self
            .s3
            .delete_object(Some(&self.credentials), key)
            .sign(URL_LIFETIME);
        self.remove(url.as_str()).await
    }

    /// Returns a secret URL for [`download`].
    pub fn download_url(&self, key: &str) -> String {
        self.s3
            .get_object(Some(&self.credentials), key)
            .sign(URL_LIFETIME)
            .into()
    }

    pub async fn create_upload(&self, key: &str) -> Result<MultipartUpload, BucketError> {
        let url = self
            .s3
            .create_multipart_upload(Some(&self.credentials), key)
            .sign(URL_LIFETIME);
        let text = self.call(Method::POST, url.as_str(), Bytes::new()).await?;
        let id = element(&text, "UploadId").ok_or_else(BucketError::not_s3)?;
        Ok(MultipartUpload {
            key: key.to_owned(),
            id: id.to_owned(),
        })
    }

    /// Returns a secret URL for [`put_part`], for the part that follows `stored` others.
    pub fn part_url(&self, upload: &MultipartUpload, stored: usize) -> Result<String, BucketError> {
        let Ok(number @ ..=PARTS_MAX) = u16::try_from(stored + 1) else {
            return Err(BucketError::permanent(format!(
                "the compressed backup exceeds the limit of {} GiB: split the volume, or use `shoal volume backup`",
                (PART_BYTES as u64 * u64::from(PARTS_MAX)) >> 30
            )));
        };
        let action = self
            .s3
            .upload_part(Some(&self.credentials), &upload.key, number, &upload.id);
        Ok(action.sign(URL_LIFETIME).into())
    }

    /// Joins the parts into the object.
    pub async fn complete_upload(
        &self,
        upload: &MultipartUpload,
        etags: &[String],
    ) -> Result<(), BucketError> {
        let (url, body) = {
            let etags = etags.iter().map(String::as_str);
            let action =
                self.s3
                    .complete_multipart_upload(Some(&self.credentials), &upload.key, &upload.id, etags);
            (action.sign(URL_LIFETIME), action.body())
        };
        let text = self.call(Method::POST, url.as_str(), body.into()).await?;
        if !text.contains("<CompleteMultipartUploadResult") {
            return Err(BucketError::not_s3());
        }
        Ok(())
    }

    /// Deletes the parts. Succeeds if the upload was already completed or aborted.
    pub async fn abort_upload(&self, upload: &MultipartUpload) -> Result<(), BucketError> {
        let action = self
            .s3
            .abort_multipart_upload(Some(&self.credentials), &upload.key, &upload.id);
        self.remove(action.sign(URL_LIFETIME).as_str()).await
    }

    async fn remove(&self, url: &str) -> Result<(), BucketError> {
        match self.call(Method::DELETE, url, Bytes::new()).await {
            Err(error) if !error.is_gone() => Err(error),
            _ => Ok(()),
        }
    }

    async fn call(&self, method: Method, url: &str, body: Bytes) -> Result<String, BucketError> {
        let response = send(&self.client, method, url, body, RETRY_DELAYS).await?;
        Ok(String::from_utf8_lossy(response.body()).into_owned())
    }
}

/// Uploads a part, with retries, and returns its ETag.
pub async fn put_part(client: &HttpClient, url: &str, part: Bytes) -> Result<String, BucketError> {
    etag(&send(client, Method::PUT, url, part, PART_RETRY_DELAYS).await?)
}

/// Starts to read an object.
pub async fn download(client: &HttpClient, url: &str) -> Result<Download, BucketError> {
    let response = client.open(request(Method::GET, url, Bytes::new())?).await;
    let (head, body) = response.map_err(BucketError::unreachable)?.into_parts();
    if head.status.is_success() {
        return Ok(body);
    }
    let body = body.collect().await.unwrap_or_default();
    Err(BucketError::from_response(&Response::from_parts(head, body)))
}

async fn send(
    client: &HttpClient,
    method: Method,
    url: &str,
    body: Bytes,
    retry_delays: &[u64],
) -> Result<Response<Bytes>, BucketError> {
    let mut delays = retry_delays.iter();
    loop {
        let error = match client
            .send_large(request(method.clone(), url, body.clone())?)
            .await
        {
            Ok(response) if error::is_success(&response) => return Ok(response),
            Ok(response) => BucketError::from_response(&response),
            Err(problem) => BucketError::unreachable(problem),
        };
        match delays.next() {
            Some(&seconds) if error.is_transient() => tokio::time::sleep(Duration::from_secs(seconds)).await,
            _ => return Err(error),
        }
    }
}

fn request(method: Method, url: &str, body: Bytes) -> Result<Request<Bytes>, BucketError> {
    let mut request = Request::builder().uri(url);
    // Some stores require the length even of an empty body.
    if method == Method::PUT || method == Method::POST {
        request = request.header(CONTENT_LENGTH, body.len());
    }
    let request = request.method(method).body(body);
    request.map_err(|_| BucketError::permanent("the bucket's URL is invalid: check the endpoint"))
}

fn etag(response: &Response<Bytes>) -> Result<String, BucketError> {
    let etag = response.headers().get(ETAG).and_then(|value| value.to_str().ok());
    etag.map(str::to_owned).ok_or_else(BucketError::not_s3)
}

#[cfg(test)]
mod tests;
