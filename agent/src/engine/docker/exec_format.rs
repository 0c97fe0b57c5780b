//! Recognizes a container whose command the kernel could not execute, usually because the image is for another
//! architecture.
//!
//! The Engine reports a successful start and an ordinary exit. The only evidence is the runtime's error, which is the
//! whole log. The image's platform is no evidence, because mislabelled and emulated images run.

use std::time::Duration;

use futures::TryStreamExt as _;
use shoal_proto::object::service::normalize_arch;
use tokio::time::timeout;

use super::{DockerEngine, image, logs};
use crate::engine::{LogQuery, ObservedContainer};

const ERROR: &str = "exec format error";
/// The exit codes of a runtime whose `execve` has failed. They differ between runtimes and their versions.
const EXIT_CODES: [i64; 2] = [1, 255];
/// The longest time by which the diagnosis delays the report of an exit.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the task's error message, or `None` if the container exited for another reason or its log is unreadable.
pub(super) async fn diagnose(engine: &DockerEngine, seen: &ObservedContainer) -> Option<String> {
    if !seen.error.is_empty() || !EXIT_CODES.contains(&seen.exit_code?) {
        return None;
    }
    let diagnosis = async {
        let query = LogQuery {
            tail: Some(2),
            ..LogQuery::default()
        };
        let mut chunks = logs::read(engine, &seen.id, query).await.ok()?;
        let mut log = Vec::new();
        while let Some(chunk) = chunks.try_next().await.ok()? {
            log.extend_from_slice(&chunk.bytes);
        }
        if !is_runtime_error(&String::from_utf8_lossy(&log)) {
            return None;
        }
        let image = image::inspect(engine, seen.image_id.as_deref()?).await;
        let image_arch = image.ok().flatten().and_then(|image| image.architecture);
        Some(message(&image_arch.unwrap_or_default(), std::env::consts::ARCH))
    };
    timeout(TIMEOUT, diagnosis).await.ok().flatten()
}

fn is_runtime_error(log: &str) -> bool {
    let log = log.to_ascii_lowercase();
    log.lines().count() == 1 && log.contains(ERROR)
}

/// `image_arch` is from the image's config, and empty if it is unknown.
fn message(image_arch: &str, node_arch: &str) -> String {
    let (image_arch, node_arch) = (normalize_arch(image_arch), normalize_arch(node_arch));
    if image_arch.is_empty() || image_arch == node_arch {
        return format!(
            "{ERROR}: the command is not a program for this node's {node_arch}: build it for {node_arch}, or start a \
             script with a #! line"
        );
    }
    format!(
        "{ERROR}: the image is for {image_arch}, but this node is {node_arch}: build it for {node_arch} too, or set \
         `platform: linux/{image_arch}`"
    )
}

#[cfg(test)]
mod tests {
    use super::{is_runtime_error, message};

    #[test]
    fn only_a_log_with_nothing_but_the_error_counts() {
        for log in [
            "exec /entrypoint.sh: exec format error\n",
            "standard_init_linux.go:228: exec user process caused: exec format error\r\n",
            "[FATAL tini (7)] exec /app failed: Exec format error\n",
        ] {
            assert!(is_runtime_error(log), "{log}");
        }
        for log in [
            "",
            "exec /app: no such file or directory\n",
            "listening\nfork/exec /plugin: exec format error\n",
        ] {
            assert!(!is_runtime_error(log), "{log}");
        }
    }

    #[test]
    fn message_suggests_a_platform_only_if_the_image_names_another() {
        assert_eq!(
            message("arm64", "x86_64"),
            "exec format error: the image is for arm64, but this node is amd64: build it for amd64 too, or set \
             `platform: linux/arm64`"
        );
        for image_arch in ["amd64", ""] {
            let message = message(image_arch, "x86_64");
            assert!(
                message.starts_with("exec format error: the command is not"),
                "{message}"
            );
        }
    }
}
