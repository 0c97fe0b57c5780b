//! The script commands and settings for canary and blue-green releases.

use std::sync::Arc;

use shoal_core::dispatcher::view::{routes_to, view_for};
use shoal_core::ops::service::revise::ReviseError;
use shoal_core::ops::service::{ServiceEffect, ServicePlan, release};
use shoal_proto::ingress::{IngressReport, TaskResponses};
use shoal_proto::object::release::{ErrorRateLimit, ReleaseAction, ReleaseCheck, ReleasePolicy, ReleaseStep};
use shoal_proto::object::service::ServiceSettings;
use shoal_proto::spec::route::Route;

use super::{Scenario, duration_ms};

impl Scenario {
    /// Handles `promote web`, `promote-full web` and `abort web`.
    pub(super) fn control_release(&mut self, command: &str, name: &str) {
        let action = match command {
            "promote" => ReleaseAction::Promote,
            "promote-full" => ReleaseAction::PromoteFull,
            _ => ReleaseAction::Abort,
        };
        let service = self.world.service_named(name);
        self.world.operator(|request| {
            Ok::<_, ReviseError>(ServicePlan {
                transaction: release::control(request, &[Arc::new(service.clone())], name, action)?,
                service,
                effect: ServiceEffect::Rollout,
            })
        });
    }

    /// Handles `responses web.1/2 100 7`: the proxy of the first node reports 100 responses of a task, with 7 errors.
    pub(super) fn report_responses(&mut self, task: &str, counts: &[&str]) {
        let world = &mut self.world;
        let (task, _) = world
            .names
            .iter()
            .find(|(_, name)| *name == task)
            .expect("a task");
        let [total, errors] = [0, 1].map(|index| counts[index].parse().expect("a count"));
        let report = IngressReport {
            responses: vec![TaskResponses {
                task: *task,
                total,
                errors,
            }],
            ..IngressReport::default()
        };
        let node = world.node_named("n1").id;
        let session = world.seen.node(node).expect("a session").session;
        world
            .seen
            .set_proxy(&world.state, node, session, report)
            .expect("the session is current");
    }

    /// Prints the tasks to which the first node sends the service's connections.
    pub(super) fn show_routes(&mut self, name: &str) {
        let (id, world) = (self.service_id(name), &mut self.world);
        let view = view_for(&world.state, world.node_named("n1").id);
        let tasks = |is_preview| {
            let endpoints = view.endpoints.iter();
            let endpoints =
                endpoints.filter(|(_, endpoint)| endpoint.service == id && endpoint.is_preview == is_preview);
            let routed = endpoints.filter(|(task, _)| routes_to(&view, **task));
            let mut names: Vec<&str> = routed.map(|(task, _)| world.names[task].as_str()).collect();
            names.sort_unstable();
            names.join(" ")
        };
        let preview = view.services[&id].preview;
        let preview = preview.map(|preview| format!("; {}% to {}", preview.weight, tasks(true)));
        let line = format!("live: {}{}", tasks(false), preview.unwrap_or_default());
        world.log.push(line);
    }
}

/// Applies `strategy=canary`, `steps=5:10s,50:manual`, `keep-old=1m`, `check=IMAGE`, `route=HOST` or
/// `error-percent=5`. Returns `false` for another key. A blue-green release has one step, of weight 0.
pub(super) fn apply_setting(settings: &mut ServiceSettings, key: &str, value: &str) -> bool {
    let step = |text: &str| {
        let (weight, pause) = text.split_once(':').expect("WEIGHT:PAUSE");
        ReleaseStep {
            weight: weight.parse().expect("a weight"),
            pause_ms: (pause != "manual").then(|| duration_ms(pause)),
        }
    };
    match (key, settings.release.as_deref_mut()) {
        ("strategy", _) => settings.release = value.parse().ok().map(ReleasePolicy::new).map(Box::new),
        ("steps", Some(policy)) => policy.steps = value.split(',').map(step).collect(),
        ("keep-old", Some(policy)) => policy.keep_old_ms = duration_ms(value),
        ("check", Some(policy)) => {
            policy.check = Some(ReleaseCheck {
                image: Some(value.to_owned()),
                interval_ms: 10_000,
                ..ReleaseCheck::new(vec!["test".to_owned()])
            });
        }
        ("route", _) => settings.routes.push(Route::new(value, 80)),
        ("error-percent", Some(policy)) => {
            policy.error_rate = Some(ErrorRateLimit {
                max_ppm: value.parse::<u32>().expect("a percentage") * 10_000,
                min_requests: ErrorRateLimit::DEFAULT_MIN_REQUESTS,
            });
        }
        _ => return false,
    }
    true
}
