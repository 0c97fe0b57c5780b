//! Tests container resource statistics against a real Engine.

use shoal_agent::engine::Engine;
use shoal_agent::task::plan::{Networks, plan};

use crate::bed::{block_on, shared, shell, test_node_info};

#[test]
fn reports_cpu_and_memory_usage_of_a_busy_container() {
    let bed = shared();
    block_on(async {
        let container_plan =
            plan(&shell("while :; do :; done"), &Networks::new(), &test_node_info()).expect("plan");
        let id = bed.engine.create(&container_plan).await.expect("create");
        bed.engine.start(&id).await.expect("start");
        let first = bed.engine.usage(&id).await.expect("usage");
        let deadline = std::time::Instant::now() + crate::bed::TIMEOUT;
        loop {
            let current = bed.engine.usage(&id).await.expect("usage");
            if current.cpu_ns > first.cpu_ns {
                assert!(
                    current.at_ns > first.at_ns && current.processes >= 1,
                    "{first:?} {current:?}"
                );
                assert!(
                    current.memory_bytes > 0 && current.memory_limit_bytes > current.memory_bytes,
                    "{current:?}"
                );
                break;
            }
            assert!(std::time::Instant::now() < deadline, "{first:?} {current:?}");
        }
        bed.engine.remove(&id).await.expect("remove");
        assert!(bed.engine.usage(&id).await.is_err());
    });
}
