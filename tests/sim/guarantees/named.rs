//! The cases that every run includes, by name. Add the shrunk case of each fault that the check finds.

#[rustfmt::skip]
pub(super) const CASES: &[(&str, &str)] = &[
    ("crash-within-delay", "replicas=4 delay=600 on-failure=rollback deploy:crashes-late"),
    ("crash-within-short-delay", "delay=20 replicas=3 on-failure=rollback deploy:crashes-late"),
    ("retried-deploy", "deploy:broken wait:45 retry"),
    ("retried-deploy-of-three", "replicas=3 deploy:broken wait:90 retry"),
    ("crash-on-full-node", "nodes=1 replicas=1 volume full crash:1"),
    ("misspelt-constraint", "nodes=3 global start-first on-failure=rollback min-available=2 deploy:wrong-constraint"),
    ("drain-of-both-replicas", "bind packed unexposed drain:1"),
    ("update-after-node-loss", "one-per-node lose:2 deploy:good"),
    ("update-with-node-down", "start-first one-per-node lose:2 wait:45 deploy:good"),
    ("port-rollback", "start-first deploy:new-port wait:45 rollback"),
    ("port-in-preview", "blue-green deploy:new-port wait:10 abort"),
    ("port-alone", "reroute"),
    ("node-loss-without-registry", "replicas=1 attempts=3 registry-down lose:1"),
    ("missing-bind-source", "replicas=1 bind attempts=3 unmount:1 crash:1"),
    ("replica-that-cannot-fit", "one-per-node scale:up"),
    ("fix-while-down", "deploy:crashes-late wait:90 deploy:good"),
    ("settings-after-failed-update", "attempts=3 deploy:new-port-crashes wait:45 reroute"),
    ("update-of-slot-without-mount", "nodes=1 bind attempts=3 unmount:1 crash:1 deploy:slow"),
    ("crashes-between-rejections", "replicas=1 start-first bind unmount:1 deploy:crashes-late"),
    ("crashes-between-failed-pulls", "replicas=1 start-first deploy:crashes-late wait:5 registry-down"),
    ("rollback-to-crash-loop", "on-failure=rollback deploy:turns-unhealthy wait:45 deploy:broken"),
    ("update-of-worker-after-node-loss", "one-per-node unexposed lose:2 deploy:good"),
];
