//! Tests against a local server with scripted responses. The cluster tests use a real S3 server.

use std::sync::{Arc, Mutex};

use http::{StatusCode, Uri};
use shoal_proto::id::ClusterId;
use shoal_proto::time::Timestamp;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::*;

type SeenRequests = Arc<Mutex<Vec<(String, Bytes)>>>;

/// Serves the responses in order, and then repeats the last one.
async fn serve(responses: Vec<(u16, String)>) -> (Bucket, SeenRequests) {
    let requests = SeenRequests::default();
    let seen = Arc::clone(&requests);
    let router = axum::Router::new().fallback(move |uri: Uri, body: Bytes| {
        let mut seen = seen.lock().unwrap();
        let (status, text) = &responses[seen.len().min(responses.len() - 1)];
        seen.push((uri.to_string(), body));
        let text = text.replace("$URL", &uri.to_string());
        std::future::ready((StatusCode::from_u16(*status).unwrap(), [("etag", "tag")], text))
    });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let location = BucketLocation {
        endpoint: format!("http://{}", listener.local_addr().unwrap()),
        bucket: "backups".to_owned(),
        ..BucketLocation::default()
    };
    tokio::spawn(axum::serve(listener, router).into_future());
    (
        Bucket::new(&location, Credentials::new("id", "key")).unwrap(),
        requests,
    )
}

fn refusal(status: u16, code: &str, text: &str) -> (u16, String) {
    (
        status,
        format!("<Error><Code>{code}</Code><Message>{text} $URL</Message></Error>"),
    )
}

fn upload() -> MultipartUpload {
    MultipartUpload {
        key: "key".to_owned(),
        id: "1".to_owned(),
    }
}

#[tokio::test]
async fn errors_have_a_remedy_and_no_url() {
    for (response, expected) in [
        (refusal(403, "SignatureDoesNotMatch", ""), "credentials are wrong"),
        (refusal(403, "AccessDenied", ""), "allow the credentials"),
        (refusal(403, "AccessDenied", "Request is not valid yet"), "NTP"),
        (refusal(404, "NoSuchBucket", ""), "create it"),
        (refusal(507, "XMinioStorageFull", ""), "is full"),
        (refusal(400, "XMinioAdminBucketQuotaExceeded", ""), "is full"),
        (
            refusal(400, "AuthorizationQueryParametersError", "the region is wrong"),
            "--region",
        ),
        (refusal(200, "InvalidPart", ""), "InvalidPart"),
        (refusal(400, "$URL", ""), "HTTP 400"),
        ((200, "<html>".to_owned()), "check the endpoint"),
    ] {
        let (bucket, requests) = serve(vec![response]).await;
        let error = bucket
            .complete_upload(&upload(), &[])
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected) && !error.contains("X-Amz"), "{error}");
        assert_eq!(requests.lock().unwrap().len(), 1, "{error}");
    }
}

#[tokio::test]
async fn sends_a_part_again_after_a_server_error() {
    let (bucket, requests) = serve(vec![refusal(503, "SlowDown", ""), (200, String::new())]).await;
    let (url, part) = (
        bucket.part_url(&upload(), 0).unwrap(),
        Bytes::from(vec![7; 300_000]),
    );
    assert_eq!(put_part(&bucket.client, &url, part.clone()).await.unwrap(), "tag");
    assert_eq!(requests.lock().unwrap()[1].1, part);
}

#[tokio::test]
async fn limits_the_parts_and_aborts_an_upload_that_is_gone() {
    let (bucket, _) = serve(vec![refusal(404, "NoSuchUpload", "")]).await;
    assert!(
        bucket
            .part_url(&upload(), 9_999)
            .unwrap()
            .contains("partNumber=10000")
    );
    assert!(
        bucket
            .part_url(&upload(), 10_000)
            .unwrap_err()
            .to_string()
            .contains("156 GiB")
    );
    assert_eq!(bucket.abort_upload(&upload()).await, Ok(()));
}

#[tokio::test]
async fn lists_the_backups_of_all_pages_oldest_first() {
    let cluster = ClusterId::new(Timestamp::from_ms(1), 1);
    let page = |file: &str, rest: &str| {
        let object = format!("<Contents><Key>{cluster}/cluster/{file}</Key><Size>5</Size></Contents>");
        (
            200,
            format!(
                "<ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">{object}{rest}</ListBucketResult>"
            ),
        )
    };
    let more = "<NextContinuationToken>more</NextContinuationToken>";
    let pages = vec![
        page("20270102T000000.001Z.age", more),
        page("notes.age", more),
        page("20270101T000000.000Z.age", ""),
    ];
    let (bucket, requests) = serve(pages).await;
    let ids: Vec<_> = bucket
        .list("")
        .await
        .unwrap()
        .iter()
        .map(|backup| backup.name.id())
        .collect();
    assert_eq!(ids, ["20270101T000000.000Z", "20270102T000000.001Z"]);
    assert!(requests.lock().unwrap()[1].0.contains("continuation-token=more"));
}

#[tokio::test]
async fn cut_download_is_an_error() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await.unwrap();
        assert_ne!(socket.read(&mut [0; 1_024]).await.unwrap(), 0);
        socket
            .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf")
            .await
            .unwrap();
    });
    let body = download(&HttpClient::new(None).unwrap(), &url).await.unwrap();
    let error = body.collect().await.unwrap_err();
    assert!(error.contains("was cut"), "{error}");
}

#[test]
fn parses_environment_and_credentials_files() {
    for text in [
        "export AWS_ACCESS_KEY_ID=id\r\nAWS_SECRET_ACCESS_KEY=\"a/b=\"\n",
        "[default]\naws_access_key_id = id\naws_secret_access_key = a/b=",
    ] {
        assert_eq!(
            parse_credentials(text.as_bytes()),
            Ok(Credentials::new("id", "a/b="))
        );
    }
    assert!(parse_credentials(b"AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY=").is_err());
}
