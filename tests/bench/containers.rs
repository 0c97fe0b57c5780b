//! What runs, as the Engines say: the same question for both peers, and times that the Engines stamped themselves, so that
//! asking seldom costs no precision. All hosts share one clock.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use shoal_tests::bed::{Bed, Host, wait_for};

/// Between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// How long anything that is measured may take.
pub(crate) const WITHIN: Duration = Duration::from_secs(300);

/// Seconds since 1970 by the machine's clock, which the Engines stamp with, too.
#[expect(
    clippy::disallowed_methods,
    reason = "a benchmark compares its own clock with the Engines' stamps"
)]
pub(crate) fn now_s() -> f64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0.0, |d| d.as_secs_f64())
}

/// Which containers.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Of {
    /// A service's.
    Service(&'static str),
    /// A stack's.
    Stack(&'static str),
}

impl Of {
    /// The label that they carry.
    pub(crate) fn label(self) -> String {
        match self {
            Self::Service(name) => format!("com.docker.swarm.service.name={name}"),
            Self::Stack(name) => format!("com.docker.stack.namespace={name}"),
        }
    }
}

/// The containers that a host has started since `since_s`, with the time of their `start` event. `StartedAt` would not do:
/// Engine 28 sets it when a start begins, which hides the time that concurrent starts wait for each other.
fn started(host: &Host, of: Of, since_s: f64) -> Result<Vec<(String, f64)>> {
    let filters = json!({"type": ["container"], "event": ["start"], "label": [of.label()]});
    let lines = host.sh(&format!(
        "curl -sSf --unix-socket /var/run/docker.sock -G -d since={since_s:.9} -d until={:.9} \
         --data-urlencode 'filters={filters}' http://d/events",
        now_s()
    ))?;
    let parse = |line| {
        let event: Value = serde_json::from_str(line)?;
        let nanoseconds = event["timeNano"].as_f64().context("an event has no time")?;
        Ok((event["Actor"]["ID"].to_string(), nanoseconds / 1e9))
    };
    lines.lines().map(parse).collect()
}

/// Waits until `wanted` containers have started after `since_s`. Returns the seconds from then to the last start.
pub(crate) fn until_started(bed: &Bed, of: Of, (since_s, wanted): (f64, usize)) -> Result<f64> {
    // An Engine keeps only its newest 256 events.
    let mut all = BTreeMap::new();
    let last = wait_for(&format!("{wanted} new containers of {of:?}"), WITHIN, || {
        std::thread::sleep(LOOK_EVERY);
        for host in bed.hosts().iter().filter(|h| h.is_on()) {
            all.extend(started(host, of, since_s).map_err(|e| e.to_string())?);
        }
        if all.len() >= wanted {
            Ok(all.values().copied().fold(since_s, f64::max))
        } else {
            Err(format!("{} have started", all.len()))
        }
    })?;
    Ok(last - since_s)
}

/// Waits until exactly so many run on the hosts that have power.
pub(crate) fn until_count(bed: &Bed, of: Of, wanted: usize) -> Result<()> {
    let list = format!(
        "docker ps -q --filter label={} --filter status=running",
        of.label()
    );
    Ok(wait_for(
        &format!("{wanted} containers of {of:?}"),
        WITHIN,
        || {
            std::thread::sleep(LOOK_EVERY);
            let mut found = 0;
            for host in bed.hosts().iter().filter(|h| h.is_on()) {
                found += host.sh(&list).map_err(|e| e.to_string())?.lines().count();
            }
            if found == wanted {
                Ok(())
            } else {
                Err(format!("{found} run"))
            }
        },
    )?)
}
