//! Key table entries for the top-level `networks:`.

use super::Verdict;
use super::Verdict::{ByValue, Honoured, Warned};

pub(super) const KEYS: &[(&str, Verdict)] = &[
    ("networks.*", Honoured),
    ("networks.*.attachable", Honoured),
    ("networks.*.driver", Honoured),
    (
        "networks.*.driver_opts",
        ByValue(
            "encrypted and com.docker.network.driver.mtu are honoured; others are passed on with driver: bridge, without \
             effect and warned about with overlay",
        ),
    ),
    (
        "networks.*.enable_ipv4",
        ByValue("true is what is, false warned about: IPv6 addresses lie beside IPv4 ones"),
    ),
    ("networks.*.enable_ipv6", Honoured),
    ("networks.*.encrypted", Honoured),
    ("networks.*.external", Honoured),
    (
        "networks.*.external.name",
        Warned("is the old spelling; write name: beside external: true"),
    ),
    ("networks.*.internal", Honoured),
    ("networks.*.ipam", Honoured),
    ("networks.*.ipam.config", Honoured),
    (
        "networks.*.ipam.config[].aux_addresses",
        Warned("addresses are given out by the cluster"),
    ),
    ("networks.*.ipam.config[].gateway", Honoured),
    (
        "networks.*.ipam.config[].ip_range",
        Warned("addresses are taken from the whole subnet"),
    ),
    (
        "networks.*.ipam.config[].subnet",
        ByValue(
            "an IPv4 one is honoured, an IPv6 one ignored with a warning: those are from the cluster's own fd…/96",
        ),
    ),
    (
        "networks.*.ipam.driver",
        ByValue("default is honoured, others refused"),
    ),
    (
        "networks.*.ipam.options",
        Warned("is ignored: addresses are given out by the cluster"),
    ),
    ("networks.*.labels", Honoured),
    ("networks.*.name", Honoured),
];
