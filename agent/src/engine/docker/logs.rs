//! Reads a container's log, and reports the losses that the Engine hides.
//!
//! The Engine skips whole files for a reader that falls behind the log's rotation, puts its read errors among the
//! lines, and can end a followed log normally when it shuts down.

use std::time::{Duration, UNIX_EPOCH};

use futures::{StreamExt as _, stream};
use shoal_proto::spec::command::RUN_LABEL;

use super::{DockerEngine, log_batches, log_frames};
use crate::clock::parse_rfc3339_ns;
use crate::engine::{EngineError, EngineResult, EngineStream, LogChunk, LogQuery};

/// The number of chunks between two checks of the rotation.
const CHECK_INTERVAL_CHUNKS: usize = 1_000;
/// A file's modification time can precede the timestamp of its last line by a tick of the kernel's clock.
const CLOCK_TICK: Duration = Duration::from_millis(10);

pub(super) async fn read(
    engine: &DockerEngine,
    container: &str,
    query: LogQuery,
) -> EngineResult<EngineStream<LogChunk>> {
    let client = engine.client()?;
    let found = engine.check(client.inspect_container(container, None).await)?;
    let config = found.config.unwrap_or_default();
    let labels = config.labels.unwrap_or_default();
    let is_run = labels.contains_key(RUN_LABEL) && query.tail.is_none();
    // Without `follow`, the Engine opens all files at the start. Only `json-file` has a path.
    let path = found
        .log_path
        .filter(|path| !path.is_empty() && (query.follow || is_run));
    let mut rotation = RotationCheck {
        third_file: path.map(|path| path + ".2"),
        ignored: None,
        position: Duration::from_secs(query.since_s),
    };
    if !is_run {
        rotation.ignored = rotation.third_file_end().await;
    }
    let is_running = found.state.and_then(|state| state.running) == Some(true);
    let followed = (query.follow && is_running).then(|| container.to_owned());
    let chunks = log_frames::read(engine.detached(), container, query, config.tty == Some(true));
    let reader = ContainerLog {
        engine: engine.detached(),
        followed,
        chunks: chunks.fuse().boxed(),
        unchecked_chunks: 0,
        last_time: String::new(),
        rotation,
    };
    let items = stream::unfold(reader, |mut reader| async move {
        Some((reader.next().await.transpose()?, reader))
    });
    Ok(log_batches::start(items.boxed()))
}

struct ContainerLog {
    engine: DockerEngine,
    /// The container, if the stream must last until it stops.
    followed: Option<String>,
    chunks: EngineStream<LogChunk>,
    unchecked_chunks: usize,
    last_time: String,
    rotation: RotationCheck,
}

impl ContainerLog {
    async fn next(&mut self) -> EngineResult<Option<LogChunk>> {
        if self.unchecked_chunks >= CHECK_INTERVAL_CHUNKS {
            self.unchecked_chunks = 0;
            self.rotation.advance(&self.last_time).await?;
        }
        let next = self.chunks.next().await.transpose();
        // An error ends the stream, and is the reason why it does not last.
        if let Some(chunk) = next.inspect_err(|_| self.followed = None)? {
            // A long line counts once for each KiB.
            self.unchecked_chunks += 1 + chunk.bytes.len() / 1_024;
            self.last_time.clone_from(&chunk.time);
            return Ok(Some(chunk));
        }
        self.rotation.advance(&self.last_time).await?;
        if let Some(container) = self.followed.take() {
            let found = self.engine.client()?.inspect_container(&container, None).await;
            if self
                .engine
                .if_found(found)?
                .and_then(|found| found.state?.running)
                == Some(true)
            {
                return Err(EngineError::Unreachable(
                    "it ended the log of a running container".to_owned(),
                ));
            }
        }
        Ok(None)
    }
}

/// Detects a reader that is still in the third-newest file. At the end of a file, the Engine continues with the
/// newest one. Times count from the Unix epoch.
struct RotationCheck {
    third_file: Option<String>,
    /// The end of a third file that was rotated before the read, or has been reported.
    ignored: Option<Duration>,
    /// The time of the last line at the previous check.
    position: Duration,
}

impl RotationCheck {
    async fn third_file_end(&self) -> Option<Duration> {
        let metadata = tokio::fs::metadata(self.third_file.as_ref()?).await.ok()?;
        Some(metadata.modified().ok()?.duration_since(UNIX_EPOCH).ok()? + CLOCK_TICK)
    }

    async fn advance(&mut self, time: &str) -> EngineResult<()> {
        let (end, previous) = (self.third_file_end().await, self.position);
        self.position = parse_rfc3339_ns(time).map_or(previous, Duration::from_nanos);
        if end <= self.ignored.max(Some(previous)) {
            return Ok(());
        }
        self.ignored = end;
        Err(EngineError::Rejected(
            "its log was rotated faster than it was read".to_owned(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::UnixListener;

    use super::*;

    /// Serves an Engine with a running container, whose log has one line and is then damaged.
    async fn serve_damaged_log(listener: UnixListener) {
        while let Ok((mut stream, _)) = listener.accept().await {
            let (mut request, mut reader) = (String::new(), BufReader::new(&mut stream));
            while reader.read_line(&mut request).await.unwrap() > "\r\n".len() {}
            let body = match request.contains("/logs?") {
                true => "\x01\0\0\0\0\0\0\x05T1 a\n\x03\0\0\0\0\0\0\x19Error grabbing logs: bad\n",
                false => r#"{"State": {"Running": true}}"#,
            };
            let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn damaged_log_ends_with_the_error_of_the_engine() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("engine.sock");
        tokio::spawn(serve_damaged_log(UnixListener::bind(&socket).unwrap()));
        let engine = DockerEngine::new(&socket.to_string_lossy());
        for follow in [false, true] {
            let query = LogQuery {
                follow,
                ..LogQuery::default()
            };
            let chunks = read(&engine, "web", query).await.unwrap();
            let items: Vec<_> = chunks
                .map(|item| item.map(|chunk| chunk.bytes.to_vec()))
                .collect()
                .await;
            let error = EngineError::Rejected("the Docker Engine cannot read its log: bad".to_owned());
            assert_eq!(items, [Ok(b"a\n".to_vec()), Err(error)]);
        }
    }

    #[tokio::test]
    async fn reports_once_that_the_reader_is_in_the_third_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let rotate = |seconds| {
            file.as_file()
                .set_modified(UNIX_EPOCH + Duration::from_secs(seconds))
                .unwrap()
        };
        let mut check = RotationCheck {
            third_file: Some(file.path().display().to_string()),
            ignored: None,
            position: Duration::from_secs(10),
        };
        rotate(9);
        assert!(check.advance("1970-01-01T00:00:20Z").await.is_ok());
        rotate(30);
        assert!(check.advance("1970-01-01T00:00:21Z").await.is_err());
        assert!(check.advance("1970-01-01T00:00:22Z").await.is_ok());
    }
}
