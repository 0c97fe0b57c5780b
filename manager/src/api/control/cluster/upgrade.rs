//! Handles `FinishUpgrade`: raises the cluster's compatibility level, which determines the fields that
//! managers may store, once every manager supports the newest one.

use shoal_core::ops::network::published_ports;
use shoal_core::state::State;
use shoal_proto::object::node::{Node, NodeState};
use shoal_proto::{level, wire};
use tonic::{Request, Response, Status};

use super::modify_cluster;
use crate::api::control::firewall::Screening;
use crate::api::write::split_request;
use crate::api::{Api, managers};
use crate::commit::WriteContext;
use crate::rpc::RpcResult;

/// Maximum number of nodes that a reminder names.
const NAMES_MAX: usize = 10;

pub(crate) async fn finish(api: &Api, request: Request<wire::FinishUpgradeRequest>) -> RpcResult<wire::Done> {
    let (caller, request) = split_request(request)?;
    let action = "cluster upgrade --finish".to_owned();
    let context = WriteContext::new(&caller, &request.request_id, action)?;
    // A manager still counts as reachable just after it has stopped, for example to be downgraded.
    let unresponsive = match api.state().level() < level::CURRENT {
        true => api.store.raft.unresponsive_nodes().await,
        false => Vec::new(),
    };
    // From this level on the hosts' firewalls decide who reaches a published port. No port that serves may close.
    let state = api.state();
    let screening = match state.level() < level::FIFTH {
        true => Screening::query(api, &state, published_ports(&state), &[]).await,
        false => Screening::default(),
    };
    let outcome = modify_cluster(api, &context, |cluster| {
        if cluster.level < level::CURRENT {
            let mut managers = managers::rows(api, &api.state());
            for manager in &mut managers {
                manager.reachable &= !unresponsive.contains(&manager.node_id);
            }
            let blockers = blockers(&managers);
            if !blockers.is_empty() {
                return Err(Status::failed_precondition(format!(
                    "cannot finish the upgrade: {}",
                    blockers.join("; ")
                )));
            }
            cluster.level = level::CURRENT;
            screening.keep_open(&mut cluster.spec.firewall_bypass);
        }
        Ok(())
    });
    let outcome = outcome.await?;
    let mut done = outcome.to_done();
    done.warnings
        .extend(screening.kept_open(&outcome.state.cluster_spec().firewall_bypass));
    Ok(Response::new(done))
}

/// Returns a message for each manager that blocks the upgrade. An unreachable manager blocks it too, because
/// it may have been downgraded since it last responded.
fn blockers(managers: &[wire::ManagerStatus]) -> Vec<String> {
    let blocker = |manager: &wire::ManagerStatus| {
        let name = &manager.hostname;
        if !manager.reachable {
            return Some(format!(
                "manager {name} is unreachable, so its version is unknown: start it, or run `shoal node demote {name}`"
            ));
        }
        (manager.level < level::CURRENT).then(|| {
            format!(
                "manager {name} runs {}: install {} there",
                manager.version,
                level::VERSION
            )
        })
    };
    managers.iter().filter_map(blocker).collect()
}

/// Returns the next step of an unfinished upgrade, for `cluster status`.
pub(crate) fn reminder(state: &State, managers: &[wire::ManagerStatus]) -> Option<String> {
    (state.level() < level::CURRENT).then(|| match blockers(managers).as_slice() {
        [] => format!(
            "every manager supports level {}: run `shoal cluster upgrade --finish` to enable it; managers cannot be downgraded \
             afterwards",
            level::CURRENT
        ),
        blockers => format!("the upgrade is incomplete: {}", blockers.join("; ")),
    })
}

/// Returns a warning that names the nodes on which a daemon still runs a program that has been replaced.
pub(crate) fn restart_reminder(api: &Api, state: &State) -> Option<String> {
    let raft = &api.store.raft;
    let is_due = |node: &Node| {
        let agent = node
            .status
            .description
            .as_ref()
            .filter(|_| node.status.state == NodeState::Ready);
        agent.is_some_and(|agent| agent.restart_due)
            || node
                .plan
                .manager
                .as_ref()
                .is_some_and(|manager| raft.is_restart_due(manager.raft_id))
    };
    let mut names: Vec<_> = state
        .nodes()
        .filter(|node| is_due(node))
        .map(|node| node.name())
        .collect();
    names.sort();
    if names.len() > NAMES_MAX {
        let rest = names.split_off(NAMES_MAX).len();
        names.push(format!("and {rest} more").into());
    }
    (!names.is_empty()).then(|| {
        format!(
            "a restart is due on {}, where Shoal's programs were replaced: run `systemctl restart shoal-agent && \
             systemctl restart shoal-manager` on one host at a time, managers first",
            names.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use shoal_core::state::State;
    use shoal_proto::{level, wire};

    use super::reminder;

    fn manager(name: &str, version: &str, level: u32, reachable: bool) -> wire::ManagerStatus {
        wire::ManagerStatus {
            hostname: name.to_owned(),
            version: version.to_owned(),
            level,
            reachable,
            ..Default::default()
        }
    }

    #[test]
    fn reminder_names_outdated_and_unreachable_managers() {
        let upgraded = |name, reachable| manager(name, level::VERSION, level::CURRENT, reachable);
        let text = reminder(
            &State::default(),
            &[
                upgraded("h1", true),
                manager("h2", "0.1.0", 1, true),
                upgraded("h3", false),
            ],
        )
        .unwrap();
        assert!(
            text.contains("h2 runs 0.1.0") && text.contains("h3 is unreachable") && !text.contains("h1"),
            "{text}"
        );
        let text = reminder(&State::default(), &[upgraded("h1", true)]).unwrap();
        assert!(text.contains("upgrade --finish"), "{text}");
    }
}
