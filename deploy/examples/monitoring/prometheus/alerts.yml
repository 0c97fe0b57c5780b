# Every manager reports the whole cluster, so `max by` merges their series.
groups:
  - name: shoal
    rules:
      - alert: ShoalServiceDown
        expr: max by (service, stack) (shoal_service_health{state="down"}) == 1
        for: 15s
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.service }} is down; run shoal why {{ $labels.service }}"}
      - alert: ShoalServiceDegraded
        expr: max by (service, stack) (shoal_service_health{state="degraded"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.service }} has too few healthy tasks"}
      - alert: ShoalUpdatePaused
        expr: max by (service, stack) (shoal_service_update{state="paused"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The update of {{ $labels.service }} is paused"}
      - alert: ShoalNodeUnhealthy
        expr: max by (node, state) (shoal_node_health{state=~"down|degraded"}) == 1
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "Node {{ $labels.node }} is {{ $labels.state }}"}
      - alert: ShoalNoQuorum
        expr: max(shoal_quorum) == 0 or absent(shoal_quorum)
        for: 30s
        labels: {severity: critical}
        annotations: {summary: "No manager reports a quorum"}
      - alert: ShoalManagerDown
        expr: min by (node) (shoal_manager_up) == 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "Manager {{ $labels.node }} is unreachable or has a full disk"}
      - alert: ShoalCertificateExpiring
        expr: shoal_certificate_seconds_left < 7 * 86400
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "The certificate of {{ $labels.instance }} expires within a week"}
      - alert: ShoalBackupMissing
        expr: time() - max(shoal_last_backup_timestamp_seconds) > 2 * 86400
        for: 1h
        labels: {severity: warning}
        annotations: {summary: "The cluster has no backup from the last two days"}
