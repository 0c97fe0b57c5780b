//! Shortens the request lines of a connection before the HTTP parser reads them.
//!
//! dockerode repeats the whole body of a create or update request in its query. Docker accepts a URL of 1 MiB, but the
//! `http` crate only 64 KiB. This module therefore removes the parameters that these routes do not read.

use std::io;

use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};

use super::HEAD_BYTES_MAX;

/// The parameters of Docker's create and update routes.
const PARAMETERS: [&str; 8] = [
    "name",
    "platform",
    "registryAuthFrom",
    "rollback",
    "rotateManagerToken",
    "rotateManagerUnlockKey",
    "rotateWorkerToken",
    "version",
];
/// A shorter request line is never changed.
const LONG_LINE_BYTES: usize = 4 << 10;

/// Copies requests until the client or the parser closes its end.
pub(super) async fn copy_requests(
    client: impl AsyncRead + Unpin,
    mut parser: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut client = BufReader::new(client);
    loop {
        let mut head = Vec::new();
        let mut limited = (&mut client).take(HEAD_BYTES_MAX as u64);
        limited.read_until(b'\n', &mut head).await?;
        if let Some(line) = shorten(&head) {
            head = line.into_bytes();
        }
        // `None` if only the parser can tell where the request ends.
        let mut body_bytes = head.trim_ascii_end().ends_with(b"HTTP/1.1").then_some(0);
        while body_bytes.is_some() {
            let start = head.len();
            limited.read_until(b'\n', &mut head).await?;
            let line = String::from_utf8_lossy(&head[start..]).to_ascii_lowercase();
            match line.split_once(':') {
                Some(("content-length", value)) => body_bytes = value.trim().parse().ok(),
                Some(("transfer-encoding" | "upgrade", _)) => body_bytes = None,
                None if line.is_empty() => body_bytes = None,
                None => break,
                Some(_) => {}
            }
        }
        parser.write_all(&head).await?;
        let Some(body_bytes) = body_bytes else {
            return tokio::io::copy(&mut client, &mut parser).await.map(drop);
        };
        tokio::io::copy_buf(&mut (&mut client).take(body_bytes), &mut parser).await?;
    }
}

/// Returns a shorter line for a long create or update request.
fn shorten(line: &[u8]) -> Option<String> {
    let line = std::str::from_utf8(line)
        .ok()
        .filter(|line| line.len() > LONG_LINE_BYTES)?;
    let (target, version) = line.strip_prefix("POST ")?.split_once(' ')?;
    let (path, query) = target.split_once('?')?;
    // `/images/create` is a pull, which has no JSON body.
    let has_json_body =
        path.ends_with("/update") || (path.ends_with("/create") && !path.ends_with("/images/create"));
    let is_read = |pair: &&str| PARAMETERS.contains(&pair.split('=').next().unwrap_or_default());
    let query: Vec<&str> = query.split('&').filter(is_read).collect();
    has_json_body.then(|| format!("POST {path}?{} {version}", query.join("&")))
}

#[cfg(test)]
mod tests {
    use super::copy_requests;

    async fn copied(input: &str) -> String {
        let mut output = Vec::new();
        copy_requests(input.as_bytes(), &mut output).await.unwrap();
        String::from_utf8(output).unwrap()
    }

    #[tokio::test]
    async fn shortens_each_request_line_but_no_body_or_stream() {
        let long = format!(
            "POST /configs/a/update?Data={}&version=3 HTTP/1.1\r\n",
            "x".repeat(200_000)
        );
        let rest = format!("Content-Length: {}\r\n\r\n{long}", long.len());
        let expected = format!("POST /configs/a/update?version=3 HTTP/1.1\r\n{rest}");
        assert!(copied(&format!("{long}{rest}").repeat(2)).await == expected.repeat(2));

        for unchanged in [
            format!("POST /exec/1/start HTTP/1.1\r\nUpgrade: tcp\r\n\r\n{long}"),
            long.replace("/configs/a/update", "/build") + "\r\n",
            "GET /info HTTP/1.1\r\nHost".to_owned(),
        ] {
            assert!(copied(&unchanged).await == unchanged);
        }
    }
}
