//! Key table entries for the top-level `networks:`.

use super::KeySupport;
use super::KeySupport::{DependsOnValue, Supported, Warning};

pub(super) const KEYS: &[(&str, KeySupport)] = &[
    ("networks.*", Supported),
    ("networks.*.attachable", Supported),
    ("networks.*.driver", Supported),
    (
        "networks.*.driver_opts",
        DependsOnValue(
            "encrypted and com.docker.network.driver.mtu are honoured; others are passed on with driver: bridge, without \
             effect and warned about with overlay",
        ),
    ),
    (
        "networks.*.enable_ipv4",
        DependsOnValue("true is what is, false warned about: IPv6 addresses lie beside IPv4 ones"),
    ),
    ("networks.*.enable_ipv6", Supported),
    ("networks.*.encrypted", Supported),
    ("networks.*.external", Supported),
    (
        "networks.*.external.name",
        Warning("is the old spelling; write name: beside external: true"),
    ),
    ("networks.*.internal", Supported),
    ("networks.*.ipam", Supported),
    ("networks.*.ipam.config", Supported),
    (
        "networks.*.ipam.config[].aux_addresses",
        Warning("addresses are given out by the cluster"),
    ),
    ("networks.*.ipam.config[].gateway", Supported),
    (
        "networks.*.ipam.config[].ip_range",
        Warning("addresses are taken from the whole subnet"),
    ),
    (
        "networks.*.ipam.config[].subnet",
        DependsOnValue(
            "an IPv4 one is honoured, an IPv6 one ignored with a warning: those are from the cluster's own fd…/96",
        ),
    ),
    (
        "networks.*.ipam.driver",
        DependsOnValue("default is honoured, others refused"),
    ),
    (
        "networks.*.ipam.options",
        Warning("is ignored: addresses are given out by the cluster"),
    ),
    ("networks.*.labels", Supported),
    ("networks.*.name", Supported),
];
