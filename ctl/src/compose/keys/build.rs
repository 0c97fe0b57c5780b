//! Key table entries for a service's `build:`. They apply with `--build`; without that flag the section is
//! ignored.

use super::Verdict;
use super::Verdict::{ByValue, Honoured};

const NO_OPTION: Verdict =
    ByValue("passed over without --build, refused with it: `docker build` has no such option");

pub(super) const KEYS: &[(&str, Verdict)] = &[
    ("services.*.build.additional_contexts", Honoured),
    ("services.*.build.args", Honoured),
    ("services.*.build.cache_from", Honoured),
    ("services.*.build.cache_to", Honoured),
    ("services.*.build.context", Honoured),
    ("services.*.build.dockerfile", Honoured),
    (
        "services.*.build.dockerfile_inline",
        ByValue("honoured, but not beside dockerfile:"),
    ),
    ("services.*.build.entitlements", Honoured),
    ("services.*.build.extra_hosts", Honoured),
    ("services.*.build.isolation", NO_OPTION),
    ("services.*.build.labels", Honoured),
    ("services.*.build.network", Honoured),
    ("services.*.build.no_cache", Honoured),
    ("services.*.build.no_cache_filter", Honoured),
    ("services.*.build.platforms", Honoured),
    ("services.*.build.privileged", NO_OPTION),
    ("services.*.build.provenance", Honoured),
    ("services.*.build.pull", Honoured),
    ("services.*.build.sbom", Honoured),
    (
        "services.*.build.secrets",
        ByValue("those with file: or environment: are given to the build, others refused"),
    ),
    ("services.*.build.shm_size", Honoured),
    ("services.*.build.ssh", Honoured),
    ("services.*.build.tags", Honoured),
    ("services.*.build.target", Honoured),
    ("services.*.build.ulimits", Honoured),
];
