//! A client for an S3-compatible bucket.
//!
//! Every request uses a presigned URL. A [`Bucket`] has the credentials and signs. [`PartSender`] and [`download()`]
//! need only a URL, so agents and the CLI move the data without the credentials. Keys include the location's prefix.

mod download;
mod error;
mod multipart;
mod part;
mod request;

use std::time::Duration;

use bytes::Bytes;
use data_encoding::{BASE64, HEXLOWER};
use http::{Method, Request};
use md5::{Digest as _, Md5};
pub use rusty_s3::Credentials;
use rusty_s3::actions::{ListObjectsV2, ListObjectsV2Response};
use rusty_s3::{S3Action, UrlStyle};
use shoal_proto::spec::backup::BucketLocation;

pub use self::download::{Download, download};
pub use self::error::BucketError;
pub use self::multipart::{MultipartUpload, PART_BYTES, PART_BYTES_MAX, PARTS_MAX, PartSizer};
pub use self::part::{PartSender, PartSigner, StoredPart};
use self::request::Backoff;
pub use self::request::RetryCause;
use crate::http_client::HttpClient;

/// The time within which a request with a presigned URL must start.
const URL_LIFETIME: Duration = Duration::from_secs(3_600);
/// Keeps a page of long keys within the HTTP client's limit for a response.
const PAGE_KEYS: usize = 500;
const PAGES_MAX: usize = 1_000;
const AWS_NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";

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

#[derive(Clone)]
pub struct Bucket {
    s3: rusty_s3::Bucket,
    credentials: Credentials,
    client: HttpClient,
    pub retry_cause: RetryCause,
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
            credentials,
            client: HttpClient::new(location.roots_pem.as_deref())
                .map_err(|error| BucketError::permanent(error.to_string()))?,
            retry_cause: RetryCause::default(),
        })
    }

    /// Returns the key and the size of each object whose key starts with `directory`.
    pub async fn list(&self, directory: &str) -> Result<Vec<(String, u64)>, BucketError> {
        let (mut listed, mut token) = (Vec::new(), None);
        for _ in 0..PAGES_MAX {
            let page = self.list_page(directory, token, Backoff::BRIEF).await?;
            let objects = page
                .contents
                .into_iter()
                .filter(|object| object.key.starts_with(directory));
            listed.extend(objects.map(|object| (object.key, object.size.unwrap_or_default())));
            token = page.next_continuation_token;
            if token.is_none() {
                return Ok(listed);
            }
        }
        Err(BucketError::permanent(
            "the bucket has too many objects to list: give the backups a prefix of their own",
        ))
    }

    async fn list_page(
        &self,
        prefix: &str,
        token: Option<String>,
        backoff: Backoff,
    ) -> Result<ListObjectsV2Response, BucketError> {
        let mut action = self.s3.list_objects_v2(Some(&self.credentials));
        action.with_prefix(prefix);
        action.with_max_keys(PAGE_KEYS);
        if let Some(token) = token {
            action.with_continuation_token(token);
        }
        let url = action.sign(URL_LIFETIME);
        let text = self
            .call(Method::GET, url.as_str(), Bytes::new(), backoff)
            .await?;
        // The parser accepts a document that ends early.
        if !text.contains("</ListBucketResult>") && text.contains("</") {
            return Err(BucketError::not_s3());
        }
        ListObjectsV2::parse_response(&with_aws_namespace(&text)).map_err(|_| BucketError::not_s3())
    }

    /// Stores an object of up to 5 GiB in one request.
    pub async fn put(&self, key: &str, content: Bytes) -> Result<(), BucketError> {
        let mut sender = self.part_sender();
        sender.backoff = Backoff::BRIEF;
        self.put_with(sender, key, content).await
    }

    /// Like [`Self::put`], with the longer retries of a part.
    pub async fn put_patiently(&self, key: &str, content: Bytes) -> Result<(), BucketError> {
        self.put_with(self.part_sender(), key, content).await
    }

    async fn put_with(&self, mut sender: PartSender, key: &str, content: Bytes) -> Result<(), BucketError> {
        let mut signer = |checksum: Option<&str>| {
            Ok(sign_put(
                self.s3.put_object(Some(&self.credentials), key),
                checksum,
            ))
        };
        sender.send(&mut signer, content).await.map(drop)
    }

    /// Writes an object with a wrong checksum. Returns whether that passes both checks of a [`PartSender`]: the server
    /// stores it, and returns an ETag that is not its MD5.
    pub async fn overlooks_damage(&self, key: &str) -> Result<bool, BucketError> {
        let (content, checksum) = (Bytes::from_static(b"abc"), BASE64.encode(&Md5::digest(b"abd")));
        let md5 = HEXLOWER.encode(&Md5::digest(&content));
        let url = sign_put(
            self.s3.put_object(Some(&self.credentials), key),
            Some(checksum.as_str()),
        );
        let head = Request::put(url).header(part::CONTENT_MD5, checksum);
        let Ok(response) = request::send(&self.client, request::build(head, content)?).await else {
            return Ok(false);
        };
        Ok(!part::etag(&response)?
            .trim_matches('"')
            .eq_ignore_ascii_case(&md5))
    }

    /// Succeeds if the object does not exist.
    pub async fn delete(&self, key: &str) -> Result<(), BucketError> {
        let url = self
            .s3
            .delete_object(Some(&self.credentials), key)
            .sign(URL_LIFETIME);
        self.remove(url.as_str()).await
    }

    /// Returns a secret URL for [`download()`].
    pub fn download_url(&self, key: &str) -> String {
        self.s3
            .get_object(Some(&self.credentials), key)
            .sign(URL_LIFETIME)
            .into()
    }

    async fn remove(&self, url: &str) -> Result<(), BucketError> {
        match self.call(Method::DELETE, url, Bytes::new(), Backoff::BRIEF).await {
            Err(error) if !error.is_gone() => Err(error),
            _ => Ok(()),
        }
    }

    async fn call(
        &self,
        method: Method,
        url: &str,
        body: Bytes,
        mut backoff: Backoff,
    ) -> Result<String, BucketError> {
        loop {
            let head = Request::builder().method(method.clone()).uri(url);
            let result = request::send(&self.client, request::build(head, body.clone())?).await;
            match self.retry_cause.record(result) {
                Ok(response) => return Ok(String::from_utf8_lossy(response.body()).into_owned()),
                Err(error) => backoff.pause(error).await?,
            }
        }
    }
}

fn sign_put<'a>(mut action: impl S3Action<'a>, checksum: Option<&str>) -> String {
    if let Some(checksum) = checksum {
        action
            .headers_mut()
            .insert(part::CONTENT_MD5, checksum.to_owned());
    }
    action.sign(URL_LIFETIME).into()
}

/// The parser accepts only the XML namespace of AWS. Google has its own, and some servers have none.
fn with_aws_namespace(listing: &str) -> String {
    let namespace = listing
        .split_once("xmlns=")
        .and_then(|(_, rest)| rest.split(['"', '\'']).nth(1));
    match namespace {
        Some(namespace) => listing.replacen(namespace, AWS_NAMESPACE, 1),
        None => listing.replacen(
            "<ListBucketResult",
            &format!("<ListBucketResult xmlns=\"{AWS_NAMESPACE}\""),
            1,
        ),
    }
}

#[cfg(test)]
mod tests;
