//! Scale tests of the network reconciler. They print timings and bound the work, to catch a step that grows
//! with the total number of endpoints.
//!
//! An endpoint is one task's entry in the view, the network state that the managers send to a node.
//! `add_service(view, n, tasks)` adds service `n` with that many endpoints, and `reconcile` returns the
//! kernel operations that it applied.

use std::time::{Duration, Instant};

use shoal_agent::network::kernel::linux::LinuxKernel;
use shoal_agent::network::model::view::View;
use shoal_agent::network::reconciler::NetworkReconciler;

use crate::fixture::{add_service, host, reconcile, view};
use crate::netns::in_new_namespace;
use crate::reconciler::{TIMINGS, apply_view, kernel_without_resolvers};

/// The service counts to test. Each service has ten tasks.
const SERVICES: [u16; 3] = [10, 100, 1_000];

#[test]
fn applies_thousands_of_endpoints_quickly() {
    for services in SERVICES {
        in_new_namespace(async || {
            host();
            let kernel = kernel_without_resolvers();
            let mut service_view = view();
            let (reconciler, _task) = NetworkReconciler::start(kernel, TIMINGS);
            (1..=services).for_each(|number| add_service(&mut service_view, number, 10));
            let initial = time_apply(&reconciler, &service_view, 1).await;
            add_service(&mut service_view, services + 1, 1);
            let incremental = time_apply(&reconciler, &service_view, 2).await;
            println!(
                "initial apply of {} endpoints: {} ms; adding one endpoint: {} ms",
                service_view.endpoints.len(),
                initial.as_millis(),
                incremental.as_millis()
            );
            assert!(initial < Duration::from_secs(60), "{initial:?}");
        });
    }
}

async fn time_apply(reconciler: &NetworkReconciler, view: &View, index: u64) -> Duration {
    let start = Instant::now();
    apply_view(reconciler, view, index).await;
    start.elapsed()
}

#[test]
fn adding_an_endpoint_takes_few_operations() {
    in_new_namespace(async || {
        host();
        let kernel = LinuxKernel::open().expect("netlink");
        let mut service_view = view();
        (1..=100).for_each(|number| add_service(&mut service_view, number, 10));
        reconcile(&kernel, &service_view).await;
        add_service(&mut service_view, 101, 1);
        let ops = reconcile(&kernel, &service_view).await;
        assert!(ops.len() < 6, "{ops:?}");
    });
}
