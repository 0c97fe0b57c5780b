//! The Docker API's routes for the logs of a service or a task. They convert the manager's gRPC stream of log
//! lines to Docker's format.
//!
//! Unless the tasks have a terminal, each line is a frame: a stream number, three zero bytes, the payload's length as a
//! big-endian `u32`, and the payload. The payload is `[TIME ][DETAILS ]TEXT\n`.

use std::collections::BTreeMap;

use bytes::Bytes;
use shoal_proto::object::service::TaskTemplate;
use shoal_proto::object::task::Task;
use shoal_proto::wire;
use tonic::Streaming;

use super::service::StoredService;
use crate::clock::now;
use crate::cluster::{Cluster, from_wire, get_request, rpc};
use crate::request::ApiRequest;
use crate::response::{self, ApiError, ApiResult, Response};
use crate::time::{rfc3339_nanos, to_nanos};

const STDOUT: u8 = 1;
const STDERR: u8 = 2;
/// The stream for an error of the server. The docker CLI prints the payload and fails.
const SERVER_ERROR: u8 = 3;

/// Converts the lines of a gRPC stream as the request's parameters specify.
struct LogReader {
    cluster: Cluster,
    /// `None` once the stream has ended.
    lines: Option<Streaming<wire::LogLine>>,
    /// The numbers of the requested streams.
    streams: Vec<u8>,
    has_tty: bool,
    with_timestamps: bool,
    /// The details of each task by its id, if the request wants them.
    details: Option<BTreeMap<String, String>>,
    /// The reasons why the output of a whole node is missing. They are sent last, because an error frame ends the client.
    gaps: Vec<String>,
}

pub(super) async fn of_service(
    cluster: &Cluster,
    request: &ApiRequest,
    name_or_id: &str,
) -> ApiResult<Response> {
    let stored = StoredService::fetch(cluster, name_or_id).await?;
    stream(
        cluster,
        request,
        stored.service.id.to_string(),
        &stored.revision.template,
    )
    .await
}

pub(super) async fn of_task(cluster: &Cluster, request: &ApiRequest, id: &str) -> ApiResult<Response> {
    let detail = rpc!(cluster, get_task, get_request(id))?;
    let task: Task = from_wire(detail.row.and_then(|row| row.task))?;
    let template: TaskTemplate = from_wire(detail.template)?;
    stream(cluster, request, task.id.to_string(), &template).await
}

async fn stream(
    cluster: &Cluster,
    request: &ApiRequest,
    id: String,
    template: &TaskTemplate,
) -> ApiResult<Response> {
    let query = &request.query;
    let requested = [("stdout", STDOUT), ("stderr", STDERR)]
        .into_iter()
        .filter(|(name, _)| query.flag(name));
    let streams: Vec<u8> = requested.map(|(_, number)| number).collect();
    if streams.is_empty() {
        return Err(ApiError::bad_request(
            "no stream is selected: set stdout=1 or stderr=1",
        ));
    }
    let options = wire::LogOptions {
        follow: query.flag("follow"),
        tail: parse_tail(query.get("tail").unwrap_or("all"))?,
        since_ns: query.time_ns("since")?.unwrap_or_default(),
        until_ns: query.time_ns("until")?.unwrap_or_default(),
    };
    let read = wire::ReadServiceLogsRequest {
        r#ref: id,
        options: Some(options),
        refs: Vec::new(),
    };
    let reader = LogReader {
        cluster: cluster.clone(),
        lines: Some(rpc!(cluster, read_service_logs, read)?),
        streams,
        has_tty: template.container.tty,
        with_timestamps: query.flag("timestamps"),
        details: query.flag("details").then(BTreeMap::new),
        gaps: Vec::new(),
    };
    // Before API 1.42, both formats have the same media type.
    let content_type = match reader.has_tty || request.version < (1, 42) {
        true => "application/vnd.docker.raw-stream",
        false => "application/vnd.docker.multiplexed-stream",
    };
    let frames = futures::stream::unfold(reader, |mut reader| async move {
        let frame = reader.next_frame().await?;
        Some((Ok(frame), reader))
    });
    Ok(response::stream(content_type, frames))
}

/// `all` and negative numbers select all lines.
fn parse_tail(text: &str) -> ApiResult<Option<u64>> {
    match text.parse::<i64>() {
        Ok(count) => Ok(count.try_into().ok()),
        Err(_) if text == "all" => Ok(None),
        Err(_) => Err(ApiError::bad_request(format!(
            "invalid value {text:?} for tail: expected a number or all"
        ))),
    }
}

impl LogReader {
    /// Returns the next frame to send, or `None` at the end.
    ///
    /// A message with `missing` set carries a note on unavailable output instead of a line. The note concerns
    /// one task, or a whole node if it has no task id.
    async fn next_frame(&mut self) -> Option<Bytes> {
        loop {
            match self.lines.as_mut()?.message().await {
                Ok(Some(line)) if line.task_id.is_empty() => self.gaps.push(line.missing),
                Ok(Some(mut line)) => {
                    // A task without output, such as one that never started, is no reason for the client to fail.
                    if !line.missing.is_empty() {
                        line.line = std::mem::take(&mut line.missing).into_bytes();
                        line.stderr = true;
                        line.time_ns = to_nanos(now().as_ms());
                    }
                    let stream = if line.stderr { STDERR } else { STDOUT };
                    if self.streams.contains(&stream) {
                        let payload = self.payload(line).await;
                        return Some(self.frame(stream, payload));
                    }
                }
                Ok(None) => break,
                Err(status) => {
                    self.gaps.push(status.message().to_owned());
                    break;
                }
            }
        }
        self.lines = None;
        let message = format!("the logs are incomplete: {}\n", self.gaps.join("; "));
        (!self.gaps.is_empty()).then(|| self.frame(SERVER_ERROR, message.into_bytes()))
    }

    async fn payload(&mut self, line: wire::LogLine) -> Vec<u8> {
        let mut prefix = String::new();
        if self.with_timestamps {
            prefix = rfc3339_nanos(line.time_ns) + " ";
        }
        if let Some(details) = &mut self.details {
            if !details.contains_key(&line.task_id) {
                details.insert(
                    line.task_id.clone(),
                    fetch_details(&self.cluster, &line.task_id).await,
                );
            }
            prefix += &details[&line.task_id];
        }
        // A line that is too long for one message continues in the next.
        let terminator: &[u8] = if line.goes_on { b"" } else { b"\n" };
        [prefix.as_bytes(), &line.line, terminator].concat()
    }

    fn frame(&self, stream: u8, payload: Vec<u8>) -> Bytes {
        if self.has_tty {
            return payload.into();
        }
        let length = u32::try_from(payload.len()).expect("a gRPC message is shorter than 4 GiB");
        [&[stream, 0, 0, 0], &length.to_be_bytes(), payload.as_slice()]
            .concat()
            .into()
    }
}

/// Returns the attributes by which the docker CLI labels a task's lines. A deleted task has only its own id.
async fn fetch_details(cluster: &Cluster, task: &str) -> String {
    let detail = rpc!(cluster, get_task, get_request(task)).ok();
    let plan = detail
        .and_then(|detail| detail.row?.task?.plan)
        .unwrap_or_default();
    format!(
        "com.docker.swarm.node.id={},com.docker.swarm.service.id={},com.docker.swarm.task.id={task} ",
        plan.node.unwrap_or_default(),
        plan.service
    )
}
