//! Tests container resource statistics against a real Engine.

use shoal_agent::engine::{Engine, Networks, plan};

use crate::bed::{block, facts, shared, shell};

#[test]
fn a_busy_container_is_seen_to_use_processors_and_memory() {
    let bed = shared();
    block(async {
        let made = plan(&shell("while :; do :; done"), &Networks::new(), &facts()).expect("plan");
        let id = bed.engine.create(&made).await.expect("create");
        bed.engine.start(&id).await.expect("start");
        let first = bed.engine.usage(&id).await.expect("usage");
        let until = std::time::Instant::now() + crate::bed::PATIENCE;
        loop {
            let now = bed.engine.usage(&id).await.expect("usage");
            if now.cpu_ns > first.cpu_ns {
                assert!(now.at_ns > first.at_ns && now.processes >= 1, "{first:?} {now:?}");
                assert!(
                    now.memory_bytes > 0 && now.memory_limit_bytes > now.memory_bytes,
                    "{now:?}"
                );
                break;
            }
            assert!(std::time::Instant::now() < until, "{first:?} {now:?}");
        }
        bed.engine.remove(&id).await.expect("remove");
        assert!(bed.engine.usage(&id).await.is_err());
    });
}
