//! Tests against a local server with scripted responses. The cluster tests use a real S3 server.

use std::sync::{Arc, Mutex};

use http::{HeaderMap, StatusCode, Uri};
use shoal_proto::id::ClusterId;
use shoal_proto::time::Timestamp;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::*;

/// The MD5 of `abc`, of no bytes, and of neither.
const INTACT: &str = "\"900150983cd24fb0d6963f7d28e17f72\"";
const EMPTY: &str = "\"d41d8cd98f00b204e9800998ecf8427e\"";
const OTHER: &str = "\"00112233445566778899aabbccddeeff\"";
const COMPLETED: &str = "<CompleteMultipartUploadResult/>";

type SeenRequests = Arc<Mutex<Vec<(String, Bytes)>>>;

/// Serves the responses in order, and then repeats the last one. A text in quotes is also the ETag.
async fn serve(responses: Vec<(u16, String)>) -> (Bucket, SeenRequests) {
    let requests = SeenRequests::default();
    let seen = Arc::clone(&requests);
    let router = axum::Router::new().fallback(move |uri: Uri, headers: HeaderMap, body: Bytes| {
        assert_eq!(
            headers.contains_key("content-md5"),
            uri.to_string().contains("content-md5"),
            "AWS refuses an unsigned checksum"
        );
        let mut seen = seen.lock().unwrap();
        let (status, text) = &responses[seen.len().min(responses.len() - 1)];
        seen.push((uri.to_string(), body));
        let text = text.replace("$URL", &uri.to_string());
        let etag = if text.starts_with('"') {
            text.clone()
        } else {
            "tag".to_owned()
        };
        std::future::ready((StatusCode::from_u16(*status).unwrap(), [("etag", etag)], text))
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

fn ok(text: &str) -> (u16, String) {
    (200, text.to_owned())
}

fn listed(size: u64) -> (u16, String) {
    ok(&format!(
        "<ListBucketResult><Contents><Key>key</Key><Size>{size}</Size></Contents></ListBucketResult>"
    ))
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
        (
            refusal(400, "InvalidArgument", "Part number must be &lt; 1001"),
            "backup` (InvalidArgument: Part number must be < 1001 ...)",
        ),
        (
            refusal(
                403,
                "InvalidAccessKeyId",
                "The key\n'0051234567890ab0000000001' is\x1b bad",
            ),
            "The key ... is bad",
        ),
        (
            refusal(403, "AccessDenied", "Transaction cap exceeded"),
            "spending cap",
        ),
        (refusal(400, "ExpiredRequest", ""), "NTP"),
        (refusal(403, "RetentionPolicyNotMet", ""), "has locked"),
        (
            ok("<Code>InvalidArgument</Code><Details>the cause</Details>"),
            "the cause",
        ),
        (refusal(200, "InvalidPart", ""), "InvalidPart"),
        (refusal(400, "$URL", ""), "HTTP 400"),
        ((200, "<html>".to_owned()), "check the endpoint"),
    ] {
        let (bucket, requests) = serve(vec![response]).await;
        let error = bucket.create_upload("key").await.unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("X-Amz"), "{error}");
        assert_eq!(requests.lock().unwrap().len(), 1, "{error}");
    }
}

/// Sends `abc`. Returns whether it was checked, and a letter for each request: `C` with a checksum, `p` plain, `0` empty.
async fn send_part(responses: Vec<(u16, String)>) -> (Result<bool, String>, String) {
    let (bucket, requests) = serve(responses).await;
    let mut signer = |checksum: Option<&str>| bucket.part_url(&upload(), 0, checksum);
    let sent = bucket.part_sender().send(&mut signer, "abc".into()).await;
    let requests = requests.lock().unwrap();
    let letters = requests.iter().map(|(url, body)| match &body[..] {
        b"abc" if url.contains("content-md5") => 'C',
        b"abc" => 'p',
        _ => '0',
    });
    (
        sent.map(|part| part.is_checked)
            .map_err(|error| error.to_string()),
        letters.collect(),
    )
}

#[tokio::test]
async fn part_uses_the_checks_that_the_server_offers() {
    let unsupported = || refusal(501, "NotImplemented", "");
    for (responses, is_checked, requests) in [
        (vec![ok("")], true, "C"),
        (vec![refusal(503, "SlowDown", ""), ok(INTACT)], true, "CC"),
        (vec![refusal(400, "BadDigest", ""), ok(INTACT)], true, "CC"),
        (vec![ok(OTHER), ok(EMPTY), ok(OTHER), ok(INTACT)], true, "C0CC"),
        (vec![ok(OTHER)], true, "C0C"),
        (vec![unsupported(), ok(INTACT)], true, "Cp"),
        (vec![unsupported(), ok(OTHER)], false, "Cp0p"),
    ] {
        assert_eq!(send_part(responses).await, (Ok(is_checked), requests.to_owned()));
    }
}

#[tokio::test]
async fn finds_a_server_that_neither_checks_nor_returns_a_checksum() {
    for (response, expected) in [
        (ok(""), true),
        (ok(OTHER), true),
        (ok(INTACT), false),
        (refusal(400, "BadDigest", ""), false),
    ] {
        let (bucket, _) = serve(vec![response]).await;
        assert_eq!(bucket.overlooks_damage("key").await, Ok(expected));
    }
}

#[tokio::test]
async fn part_that_is_always_damaged_fails() {
    for responses in [
        vec![refusal(400, "BadDigest", "")],
        vec![ok(OTHER), ok(EMPTY), ok(OTHER)],
        vec![refusal(400, "Unknown", ""), ok(OTHER), ok(EMPTY), ok(OTHER)],
    ] {
        assert!(send_part(responses).await.0.unwrap_err().contains("damaged"));
    }
}

#[tokio::test]
async fn every_request_outlasts_passing_errors() {
    let after_errors = |text: &str| {
        serve(vec![
            refusal(503, "SlowDown", ""),
            refusal(429, "TooManyRequests", "quota"),
            refusal(400, "IncompleteBody", ""),
            ok(text),
        ])
    };
    let (bucket, _) = after_errors("<UploadId>1</UploadId>").await;
    assert_eq!(bucket.create_upload("key").await, Ok(upload()));
    after_errors("<ListBucketResult/>")
        .await
        .0
        .list("")
        .await
        .unwrap();
    after_errors("").await.0.put("key", Bytes::new()).await.unwrap();
    after_errors("").await.0.delete("key").await.unwrap();
    let (bucket, _) = after_errors("").await;
    download(&bucket.client, &bucket.download_url("key"))
        .await
        .unwrap();
}

#[tokio::test]
async fn cause_of_a_retry_outlives_its_request_but_not_a_success() {
    let (bucket, _) = serve(vec![refusal(503, "SlowDown", "")]).await;
    bucket.delete("key").await.unwrap_err();
    assert!(bucket.retry_cause.append_to(String::new()).contains("SlowDown"));
    bucket.put("key", Bytes::new()).await.unwrap_err();
    assert!(bucket.retry_cause.append_to(String::new()).contains("SlowDown"));

    let (bucket, _) = serve(vec![refusal(503, "SlowDown", ""), ok("")]).await;
    bucket.put("key", Bytes::new()).await.unwrap();
    assert_eq!(bucket.retry_cause.take(), None);
}

#[tokio::test(start_paused = true)]
async fn pauses_follow_retry_after_within_their_limit() {
    let response = http::Response::builder().status(503).header("retry-after", 40);
    let error = BucketError::from_response(&response.body(Bytes::new()).unwrap());
    let (mut backoff, start) = (Backoff::PATIENT, tokio::time::Instant::now());
    backoff.pause(error.clone()).await.unwrap();
    assert!(start.elapsed() >= request::SECOND * 40);
    backoff.pause(error.clone()).await.unwrap();
    assert!(backoff.pause(error).await.is_err() && start.elapsed() < request::SECOND * 62);
}

#[tokio::test]
async fn the_object_decides_whether_an_upload_is_complete() {
    let (gone, absent) = (|| refusal(404, "NoSuchUpload", ""), || ok("<ListBucketResult/>"));
    for (responses, expected) in [
        (vec![refusal(504, "", ""), listed(3)], "Ok"),
        (vec![ok(" "), absent(), gone(), absent(), gone(), listed(3)], "Ok"),
        (
            vec![refusal(200, "InternalError", ""), absent(), ok(COMPLETED)],
            "Ok",
        ),
        (vec![ok(COMPLETED), refusal(403, "AccessDenied", "")], "Ok"),
        (vec![ok(COMPLETED), listed(35), ok("abc")], "Ok"),
        (vec![ok(COMPLETED), listed(2), ok("ab")], "stored 2 bytes"),
        (vec![gone(), listed(2)], "was aborted"),
        (vec![refusal(200, "InvalidPart", "")], "InvalidPart"),
        (vec![ok("<html>")], "check the endpoint"),
    ] {
        let result = serve(responses).await.0.complete_upload(&upload(), &[], 3).await;
        assert!(format!("{result:?}").contains(expected), "{expected}: {result:?}");
    }
}

#[tokio::test]
async fn parts_grow_unless_the_server_may_need_equal_ones() {
    assert!(multipart::accepts_unequal_parts("s3.fr-par.scw.cloud"));
    assert!(!multipart::accepts_unequal_parts(
        "account.r2.cloudflarestorage.com"
    ));
    for (highest_part, gib) in [(refusal(400, "InvalidArgument", ""), 61), (ok(""), 15)] {
        let (bucket, requests) = serve(vec![ok("<UploadId>2</UploadId>"), highest_part]).await;
        let (mut sizer, mut total) = (PartSizer::default(), 0);
        for stored in 0..1_000 {
            total += sizer.part_bytes(&bucket, &upload(), stored).await;
        }
        assert_eq!(total >> 30, gib);
        assert!(requests.lock().unwrap().len() <= 4);
    }
}

#[tokio::test]
async fn lists_in_any_namespace_and_refuses_a_partial_listing() {
    for (xml, is_valid) in [
        (
            "<ListBucketResult xmlns='http://doc.s3.amazonaws.com/2006-03-01'/>",
            true,
        ),
        (
            "<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>",
            false,
        ),
        ("<ListBucketResult><Contents><Key>key</Key></Contents>", false),
    ] {
        let (bucket, _) = serve(vec![ok(xml)]).await;
        assert_eq!(bucket.list("").await.is_ok(), is_valid, "{xml}");
    }
}

#[tokio::test]
async fn limits_the_parts_and_aborts_an_upload_that_is_gone() {
    let (bucket, _) = serve(vec![refusal(404, "NoSuchUpload", "")]).await;
    let url = |stored| bucket.part_url(&upload(), stored, None);
    assert!(url(9_999).unwrap().contains("partNumber=10000"));
    assert!(url(10_000).unwrap_err().to_string().contains("10000 parts"));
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
    let ids: Vec<_> = crate::history::History::from_objects("", bucket.list("").await.unwrap())
        .backups
        .iter()
        .map(|backup| backup.name.id())
        .collect();
    assert_eq!(ids, ["20270101T000000.000Z", "20270102T000000.001Z"]);
    assert!(requests.lock().unwrap()[1].0.contains("continuation-token=more"));
}

/// Downloads an object whose first response is cut, and whose second one has these headers.
async fn resume_with(headers: &str) -> Result<Vec<u8>, Box<dyn std::error::Error>> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let responses = [
        "HTTP/1.1 200 OK\r\netag: a\r\ncontent-length: 8\r\n\r\nhalf".to_owned(),
        format!("HTTP/1.1 206 OK\r\n{headers}\r\ncontent-length: 4\r\n\r\nrest"),
    ];
    tokio::spawn(async move {
        for response in responses {
            let (mut socket, _) = listener.accept().await.unwrap();
            assert_ne!(socket.read(&mut [0; 1_024]).await.unwrap(), 0);
            socket.write_all(response.as_bytes()).await.unwrap();
        }
    });
    let (mut object, mut bytes) = (download(&HttpClient::new(None)?, &url).await?, Vec::new());
    while let Some(chunk) = object.chunk().await? {
        bytes.extend(chunk);
    }
    Ok(bytes)
}

#[tokio::test]
async fn cut_download_resumes_only_with_the_rest_of_the_same_object() {
    assert_eq!(
        resume_with("etag: a\r\ncontent-range: bytes 4-7/8")
            .await
            .unwrap(),
        b"halfrest"
    );
    for headers in ["etag: b\r\ncontent-range: bytes 4-7/8", "etag: a"] {
        let error = resume_with(headers).await.unwrap_err();
        assert!(error.to_string().contains("was cut"), "{error}");
    }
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
