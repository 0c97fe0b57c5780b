//! Reads an object, and resumes where a connection broke.

use bytes::Bytes;
use http::header::{CONTENT_RANGE, ETAG, RANGE};
use http::{HeaderValue, Request, Response};

use super::error::BucketError;
use super::request::{Backoff, build};
use crate::http_client::{HttpClient, HttpError, ResponseBody};

/// An object that is being read.
pub struct Download {
    client: HttpClient,
    url: String,
    /// Shows that a later response has the same object.
    etag: Option<HeaderValue>,
    offset: u64,
    pub(super) body: ResponseBody,
}

/// Starts to read an object.
pub async fn download(client: &HttpClient, url: &str) -> Result<Download, BucketError> {
    let mut backoff = Backoff::BRIEF;
    let response = open(client, url, 0, &mut backoff).await?;
    Ok(Download {
        client: client.clone(),
        url: url.to_owned(),
        etag: response.headers().get(ETAG).cloned(),
        offset: 0,
        body: response.into_body(),
    })
}

impl Download {
    /// Returns the next bytes, or `None` at the end.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, HttpError> {
        let mut backoff = Backoff::PATIENT;
        loop {
            match self.body.chunk().await {
                Ok(chunk) => {
                    self.offset += chunk.as_ref().map_or(0, Bytes::len) as u64;
                    return Ok(chunk);
                }
                Err(problem) => self.resume(&problem, &mut backoff).await.ok_or(problem)?,
            }
        }
    }

    /// Returns `None` unless the server sends exactly the rest of the same object.
    async fn resume(&mut self, problem: &HttpError, backoff: &mut Backoff) -> Option<()> {
        let etag = self.etag.as_ref()?;
        backoff
            .pause(BucketError::transient(problem.to_string()))
            .await
            .ok()?;
        let response = open(&self.client, &self.url, self.offset, backoff).await.ok()?;
        let (head, body) = response.into_parts();
        let range = head
            .headers
            .get(CONTENT_RANGE)
            .and_then(|range| range.to_str().ok());
        let is_rest = range
            .unwrap_or("bytes 0-")
            .starts_with(&format!("bytes {}-", self.offset));
        (is_rest && head.headers.get(ETAG) == Some(etag)).then(|| self.body = body)
    }
}

async fn open(
    client: &HttpClient,
    url: &str,
    offset: u64,
    backoff: &mut Backoff,
) -> Result<Response<ResponseBody>, BucketError> {
    loop {
        let mut head = Request::get(url);
        if offset > 0 {
            head = head.header(RANGE, format!("bytes={offset}-"));
        }
        let error = match client.open(build(head, Bytes::new())?).await {
            Ok(response) if response.status().is_success() => return Ok(response),
            Ok(response) => {
                let (head, body) = response.into_parts();
                let body = body.collect().await.unwrap_or_default();
                BucketError::from_response(&Response::from_parts(head, body))
            }
            Err(problem) => BucketError::unreachable(problem),
        };
        backoff.pause(error).await?;
    }
}
