//! Runs the `nft` program to change and read the managed tables. Each transaction is one process, and tables
//! are read back as JSON.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::KernelError;
use super::features::KernelFeature;
use super::nft_watch::NftPids;
use crate::network::host::command::{self, CommandError};
use crate::network::model::addressing::IpFamily;
use crate::network::model::naming::{CT_TIMEOUT_NAME, TABLE};
use crate::network::model::nft::{NftChange, ObservedRuleset, format_set_type};
use crate::network::model::{ConntrackTimeout, ConntrackZones, NetworkOp};
use crate::network::nftables::script;

/// Applies the changes of all `NetworkOp::Ruleset` operations in one atomic transaction.
pub(super) async fn apply(ops: &[NetworkOp], nft_pids: &NftPids) -> Result<(), KernelError> {
    let scripts = ops.iter().filter_map(|op| match op {
        NetworkOp::Ruleset(family, changes) => Some(script(*family, changes)),
        _ => None,
    });
    let script = scripts.collect::<Vec<_>>().join("\n");
    run(&["-f", "-"], &script, nft_pids).await.map(drop)
}

/// Probes whether the kernel supports conntrack timeout policies, using a dry run.
pub(super) async fn probe_conntrack_timeout(nft_pids: &NftPids) -> Result<ConntrackTimeout, KernelError> {
    let probe = [
        NftChange::AddTable,
        NftChange::AddCtTimeout(CT_TIMEOUT_NAME.to_owned()),
    ];
    let probe = script(IpFamily::V4, &probe);
    let stderr = match run(&["--check", "-f", "-"], &probe, nft_pids).await {
        Err(KernelError::Nft(stderr)) => stderr,
        other => return other.map(|_| ConntrackTimeout::Settable),
    };
    tracing::warn!(
        error = stderr,
        "this kernel does not support custom conntrack timeouts; a client that reuses a port while a task \
         is stopping may lose a connection"
    );
    Ok(ConntrackTimeout::Fixed)
}

/// Probes whether the kernel supports conntrack zones and sets that rules fill, using a dry run.
pub(super) async fn probe_conntrack_zones(nft_pids: &NftPids) -> Result<ConntrackZones, KernelError> {
    let probe = "add table ip shoal-check
         add set ip shoal-check s { type ipv4_addr; flags dynamic,timeout; timeout 1m; size 1; }
         add chain ip shoal-check c { type filter hook prerouting priority -295; }
         add rule ip shoal-check c update @s { ip saddr } ct original zone set @ll,80,16";
    let stderr = match run(&["--check", "-f", "-"], probe, nft_pids).await {
        Err(KernelError::Nft(stderr)) => stderr,
        other => return other.map(|_| ConntrackZones::Supported),
    };
    tracing::warn!(
        error = stderr,
        "this kernel does not support conntrack zones; a client that connects to two nodes from one source port \
         may lose a connection"
    );
    Ok(ConntrackZones::Missing)
}

/// For each feature, a script that passes `nft --check` only if the kernel has that feature.
const FEATURE_PROBES: [(KernelFeature, &str); 6] = [
    (KernelFeature::Nftables, "add table ip shoal-check"),
    (
        KernelFeature::Nat,
        "add table ip shoal-check
         add chain ip shoal-check c { type nat hook prerouting priority -105; }",
    ),
    (
        KernelFeature::ConntrackMarks,
        "add table ip shoal-check
         add chain ip shoal-check c { type filter hook prerouting priority -155; }
         add rule ip shoal-check c ct mark set 0x10000",
    ),
    (
        KernelFeature::FibLookups,
        "add table ip shoal-check
         add chain ip shoal-check c { type filter hook prerouting priority -155; }
         add rule ip shoal-check c fib daddr type local accept",
    ),
    (
        KernelFeature::Numgen,
        "add table ip shoal-check
         add map ip shoal-check m { typeof numgen inc mod 2 : ip daddr; }",
    ),
    (
        KernelFeature::BridgeFiltering,
        "add table bridge shoal-check
         add chain bridge shoal-check c { type filter hook forward priority -5; }",
    ),
];

/// Returns the nftables features that the kernel lacks, using dry runs.
pub(super) async fn missing_features(nft_pids: &NftPids) -> BTreeSet<KernelFeature> {
    let mut missing_features = BTreeSet::new();
    for (feature, lines) in FEATURE_PROBES {
        if run(&["--check", "-f", "-"], lines, nft_pids).await.is_ok() {
            continue;
        }
        missing_features.insert(feature);
        if feature == KernelFeature::Nftables {
            // All other features depend on nftables.
            break;
        }
    }
    missing_features
}

/// Reads the managed tables that exist.
pub(super) async fn list_tables(
    nft_pids: &NftPids,
) -> Result<BTreeMap<IpFamily, ObservedRuleset>, KernelError> {
    // List the names as plain text. With `-j`, nft 1.0.6 prints freed memory for the flags of another
    // program's table.
    let tables = run(&["list", "tables"], "", nft_pids).await?;
    let mut found = BTreeMap::new();
    for family in IpFamily::ALL {
        let header = ["table", family.nft_keyword(), TABLE];
        let is_managed = |line: &str| line.split_whitespace().take(header.len()).eq(header);
        if tables.lines().any(is_managed) {
            let arguments = ["-j", "list", "table", family.nft_keyword(), TABLE];
            found.insert(family, parse_table(&run(&arguments, "", nft_pids).await?)?);
        }
    }
    Ok(found)
}

/// Runs `nft` and returns its stdout. Records its pid in `nft_pids`, so that the ruleset watcher can tell
/// the agent's own changes from those of other programs.
async fn run(arguments: &[&str], input: &str, nft_pids: &NftPids) -> Result<String, KernelError> {
    let output = command::run("nft", arguments, input, |pid| nft_pids.add(pid)).await;
    output.map_err(|error| match error {
        CommandError::Spawn(_, error) => KernelError::NftMissing(error),
        CommandError::Failed(_, stderr) => KernelError::Nft(stderr),
        CommandError::Timeout(_) => KernelError::NftTimeout(error),
    })
}

fn parse_error(reason: impl ToString) -> KernelError {
    KernelError::NftParse(reason.to_string())
}

/// Parses the output of `nft -j list table`.
fn parse_table(json: &str) -> Result<ObservedRuleset, KernelError> {
    let listing: Value = serde_json::from_str(json).map_err(parse_error)?;
    let Some(objects) = listing["nftables"].as_array() else {
        return Err(parse_error("expected an array of objects"));
    };
    let mut table = ObservedRuleset::default();
    for object in objects {
        let Some((kind, body)) = object.as_object().and_then(|object| object.iter().next()) else {
            continue;
        };
        match kind.as_str() {
            "chain" => {
                let chain = table.chains.entry(parse_name(&body["name"])?).or_default();
                chain.base = base_chain_spec(body);
            }
            "rule" => {
                let chain = table.chains.entry(parse_name(&body["chain"])?).or_default();
                // The agent stores each rule's fingerprint in its comment, and compares rules by it.
                let fingerprint = body["comment"].as_str().unwrap_or_default();
                chain.fingerprints.push(fingerprint.to_owned());
            }
            "ct timeout" => {
                table.ct_timeouts.insert(parse_name(&body["name"])?);
            }
            "set" | "map" => {
                // Only rules add elements to a set with a timeout.
                let elements = body["elem"].as_array().filter(|_| body["timeout"].is_null());
                let elements = elements.map_or(&[][..], Vec::as_slice);
                let elements = elements.iter().map(parse_element).collect::<Result<_, _>>()?;
                let name = parse_name(&body["name"])?;
                table.sets.insert(name, (declared_type(body), elements));
            }
            _ => {}
        }
    }
    Ok(table)
}

fn parse_name(value: &Value) -> Result<String, KernelError> {
    let text = value.as_str().map(ToOwned::to_owned);
    text.ok_or_else(|| parse_error(format!("expected a name, found {value}")))
}

/// Returns the type, hook and priority of a base chain, or `None` for a regular chain.
fn base_chain_spec(chain: &Value) -> Option<String> {
    let hook = chain["hook"].as_str()?;
    let kind = chain["type"].as_str()?;
    Some(format!("{kind} {hook} {}", chain["prio"]))
}

/// Returns the declared type of a set or map in the form of `SetType::text`.
fn declared_type(set: &Value) -> String {
    let value = (!set["map"].is_null()).then(|| data_type(&set["map"]));
    // Some nft versions print a single flag as a string instead of an array.
    let ranges = match &set["flags"] {
        Value::Array(flags) => flags.iter().any(|flag| flag == "interval"),
        flag => flag == "interval",
    };
    format_set_type(&data_type(&set["type"]), value.as_deref(), ranges)
}

/// Returns the name of a key or value type. For a `typeof` declaration, nft 1.0 prints the resulting type and
/// nft 1.1 prints the expression.
fn data_type(declaration: &Value) -> String {
    match declaration {
        Value::String(name) => name.clone(),
        Value::Array(parts) => parts.iter().map(data_type).collect::<Vec<_>>().join(" . "),
        _ if declaration["typeof"]["numgen"].is_object() => "integer".to_owned(),
        other => other.to_string(),
    }
}

/// Parses a set element into its key, or a map element into its key and value.
fn parse_element(element: &Value) -> Result<(String, Option<String>), KernelError> {
    match element {
        Value::Array(pair) if pair.len() == 2 => Ok((element_text(&pair[0])?, Some(element_text(&pair[1])?))),
        single => Ok((element_text(single)?, None)),
    }
}

/// Formats a JSON key or value in the syntax that the agent writes.
fn element_text(value: &Value) -> Result<String, KernelError> {
    let unknown = || parse_error(format!("unexpected set element {value}"));
    match value {
        Value::String(text) => return Ok(text.clone()),
        Value::Number(number) => return Ok(number.to_string()),
        _ => {}
    }
    let entry = value.as_object().and_then(|object| object.iter().next());
    let (kind, body) = entry.ok_or_else(unknown)?;
    match kind.as_str() {
        "concat" => {
            let parts = body.as_array().ok_or_else(unknown)?;
            let parts: Vec<_> = parts.iter().map(element_text).collect::<Result<_, _>>()?;
            Ok(parts.join(" . "))
        }
        "prefix" => Ok(format!("{}/{}", element_text(&body["addr"])?, body["len"])),
        "elem" => element_text(&body["val"]),
        "goto" => Ok(format!("goto {}", element_text(&body["target"])?)),
        // The agent never writes other expressions, so any text works: it will differ from the desired state.
        _ => Ok(value.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::declared_type;
    use crate::network::model::addressing::IpFamily;
    use crate::network::model::nft::{POOL, SetType};

    #[test]
    fn parses_the_pool_type_of_nft_1_0_and_1_1() {
        let expression = json!({ "typeof": { "numgen": { "mode": "inc", "mod": 2, "offset": 0 } } });
        for key in [json!("integer"), expression] {
            for family in IpFamily::ALL {
                let map = json!({ "type": key, "map": family.address_type() });
                assert_eq!(declared_type(&map), POOL.text(family), "{map}");
            }
        }
    }

    #[test]
    fn parses_a_flag_from_an_array_or_a_string() {
        for flags in [json!(["interval"]), json!("interval")] {
            let set = json!({ "type": ["ifname", "ipv4_addr"], "flags": flags });
            assert_eq!(
                declared_type(&set),
                SetType::ranges("ifname . address").text(IpFamily::V4)
            );
        }
    }
}
