//! Key table entries for a service's `blkio_config:`.

use super::Verdict;
use super::Verdict::Honoured;

pub(super) const KEYS: &[(&str, Verdict)] = &[
    ("services.*.blkio_config.device_read_bps", Honoured),
    ("services.*.blkio_config.device_read_bps[].path", Honoured),
    ("services.*.blkio_config.device_read_bps[].rate", Honoured),
    ("services.*.blkio_config.device_read_iops", Honoured),
    ("services.*.blkio_config.device_read_iops[].path", Honoured),
    ("services.*.blkio_config.device_read_iops[].rate", Honoured),
    ("services.*.blkio_config.device_write_bps", Honoured),
    ("services.*.blkio_config.device_write_bps[].path", Honoured),
    ("services.*.blkio_config.device_write_bps[].rate", Honoured),
    ("services.*.blkio_config.device_write_iops", Honoured),
    ("services.*.blkio_config.device_write_iops[].path", Honoured),
    ("services.*.blkio_config.device_write_iops[].rate", Honoured),
    ("services.*.blkio_config.weight", Honoured),
    ("services.*.blkio_config.weight_device", Honoured),
    ("services.*.blkio_config.weight_device[].path", Honoured),
    ("services.*.blkio_config.weight_device[].weight", Honoured),
];
