//! An HTTP server on a bed's switch that records notifications. Each hook is a URL of its own.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;
use shoal_bed::process::Process;
use shoal_bed::{Bed, Result, wait_for};

/// The part of every URL that must stay secret.
pub(super) const TOKEN: &str = "t0ken-in-the-url";
const PORT: u16 = 9100;
const TIMEOUT: Duration = Duration::from_secs(240);

pub(crate) struct Receiver {
    address: String,
    directory: PathBuf,
    _process: Process,
}

impl Receiver {
    pub(crate) fn start(bed: &Bed) -> Result<Self> {
        let (address, directory) = (bed.switch_address(), bed.dir().join("receiver"));
        // An earlier scenario on this bed may have left its messages.
        fs::remove_dir_all(&directory).ok();
        fs::create_dir(&directory).expect("the bed's directory is writable");
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/cluster/notifications/receiver.py");
        let command = format!("exec python3 {script} {address} {PORT} {}", directory.display());
        let _process = bed.spawn_at_switch(&command)?;
        wait_for("the receiver to listen", TIMEOUT, || {
            fs::metadata(directory.join("requests.json")).map_err(|error| error.to_string())
        })?;
        Ok(Self {
            address,
            directory,
            _process,
        })
    }

    pub(crate) fn url(&self, hook: &str) -> String {
        format!("http://{}:{PORT}/{TOKEN}/{hook}", self.address)
    }

    /// Makes a hook respond with a status, or `hang`. `None` repairs it.
    pub(super) fn set_fault(&self, hook: &str, fault: Option<&str>) {
        let path = self.directory.join(hook);
        fault
            .map_or_else(|| fs::remove_file(&path), |fault| fs::write(&path, fault))
            .expect("the bed's directory is writable");
    }

    /// Returns the bodies that a hook has accepted. A repeated `webhook-id` counts once.
    pub(super) fn bodies(&self, hook: &str) -> Vec<String> {
        let log = fs::read_to_string(self.directory.join("requests.json")).unwrap_or_default();
        let mut requests: Vec<Value> = log.lines().flat_map(serde_json::from_str).collect();
        requests.retain(|request| request["hook"] == hook);
        requests.dedup_by(|next, first| next["id"].is_string() && next["id"] == first["id"]);
        let bodies = requests.iter().filter_map(|request| request["body"].as_str());
        bodies.map(str::to_owned).collect()
    }

    /// Returns the messages of a JSON notifier, without the test messages.
    pub(crate) fn messages(&self, hook: &str) -> Vec<Value> {
        let bodies = self.bodies(hook);
        let messages = bodies.iter().flat_map(|body| serde_json::from_str::<Value>(body));
        messages.filter(|message| message["type"] != "test").collect()
    }

    /// Waits for a message of a type such as `node.down`.
    pub(crate) fn wait_message(&self, hook: &str, event: &str) -> Result<Value> {
        wait_for(&format!("a message of type {event}"), TIMEOUT, || {
            let messages = self.messages(hook);
            let found = messages.iter().find(|message| message["type"] == event);
            found.cloned().ok_or_else(|| format!("{messages:?}"))
        })
    }

    /// Waits for an item such as `node h1 degraded` whose reason contains a text. Problems that begin together share
    /// a message, so its type may be that of another item.
    pub(crate) fn wait_item(&self, hook: &str, title: &str, reason: &str) -> Result<()> {
        let is_wanted = |item: &Value| {
            let text = |key: &str| item[key].as_str().unwrap_or_default().to_owned();
            ["kind", "name", "state"].map(text).join(" ") == title && text("reason").contains(reason)
        };
        wait_for(&format!("a message with `{title}: {reason}`"), TIMEOUT, || {
            let messages = self.messages(hook);
            let is_found = messages
                .iter()
                .filter_map(|message| message["data"]["items"].as_array())
                .any(|items| items.iter().any(is_wanted));
            is_found.then_some(()).ok_or_else(|| format!("{messages:?}"))
        })
    }
}
