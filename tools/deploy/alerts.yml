# Prometheus alert rules for gateways that are scraped as the job `zkcells`. Adapt the thresholds to your site.
groups:
  - name: zkcells
    rules:
      - alert: ZkcellsGatewayDown
        expr: up{job="zkcells"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The gateway {{ $labels.instance }} cannot be scraped."

      - alert: ZkcellsNoGateway
        expr: absent(up{job="zkcells"} == 1)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "No gateway can be scraped."

      - alert: ZkcellsCellDown
        expr: zkcells_gateway_cell_up == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot reach the cell {{ $labels.cell }}."

      # Each gateway checks all members. `max` makes that one alert. A member that any gateway reaches is healthy.
      - alert: ZkcellsMemberUnhealthy
        expr: max by (cell, member) (zkcells_member_ok) == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.member }} of {{ $labels.cell }} is down, is slow, lags or has a stalled disk; run zk status."

      # Without mntr, a member whose machine is off looks like one behind a firewall, and has no zkcells_member_ok.
      - alert: ZkcellsEnsembleUnchecked
        expr: >-
          max by (cell) (zkcells_ensemble_verdict{verdict="unknown"})
          unless max by (cell) (zkcells_ensemble_verdict{verdict!="unknown"})
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "No gateway can check all members of {{ $labels.cell }}; run zk status."

      - alert: ZkcellsMemberCertificateExpires
        expr: min by (cell, member) (zkcells_member_certificate_expiry_seconds) - time() < 7 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of member {{ $labels.member }} of {{ $labels.cell }} expires within a week."

      - alert: ZkcellsClientCertificateExpires
        expr: zkcells_client_certificate_expiry_seconds - time() < 7 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The client certificate of {{ $labels.instance }} for {{ $labels.cell }} expires within a week."

      - alert: ZkcellsNoSpareVoter
        expr: >-
          max by (cell) (zkcells_ensemble_spare_voters) == 0
          and max by (cell) (zkcells_ensemble_voters) > 2
        for: 20m
        labels: { severity: critical }
        annotations:
          summary: "One more failure may stop {{ $labels.cell }}; run zk status."

      - alert: ZkcellsEnsembleFailing
        expr: max by (cell, check) (zkcells_ensemble_findings{severity="failure",check!="no-quorum"}) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.cell }} has the failure {{ $labels.check }}; run zk doctor."

      - alert: ZkcellsEnsembleWarning
        expr: max by (cell, check) (zkcells_ensemble_findings{severity="warning",check!~"member-.*|certificate-expires"}) > 0
        for: 20m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cell }} has the warning {{ $labels.check }}; run zk doctor."

      - alert: ZkcellsStaleReplies
        expr: rate(zkcells_gateway_stale_replies_total[2m]) > 0
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: "Clients of {{ $labels.instance }} read stale data of {{ $labels.cell }}."

      # The read port delays repeated writes by 0.5 s, so a client that keeps writing there can cause this, too.
      - alert: ZkcellsSlowRequests
        expr: >-
          histogram_quantile(0.99,
            sum by (instance, kind, le) (rate(zkcells_gateway_request_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "1 % of the {{ $labels.kind }} requests at {{ $labels.instance }} take more than 0.5 s."

      # NoNode, NodeExists and BadVersion are part of normal operation. Reads and writes are judged separately, because
      # cached reads would hide failing writes.
      - alert: ZkcellsRequestsFail
        expr: >-
          sum by (instance, kind) (rate(zkcells_gateway_errors_total{kind=~"read|write",
            code=~"ConnectionLoss|OperationTimeout|MarshallingError|ThrottledOp"}[5m]))
          / sum by (instance, kind) (rate(zkcells_gateway_request_duration_seconds_count[5m])) > 0.01
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "More than 1 % of the {{ $labels.kind }} requests at {{ $labels.instance }} fail."

      - alert: ZkcellsConnectionsRefused
        expr: rate(zkcells_gateway_refused_connections_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses connections; its log has the reason."

      - alert: ZkcellsClientThrottled
        expr: rate(zkcells_gateway_throttled_requests_total[5m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A client of {{ $labels.instance }} is at the rate limit; zk top --gateway-url names it."

      - alert: ZkcellsAuditLinesDropped
        expr: increase(zkcells_gateway_audit_dropped_total[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "The audit log of {{ $labels.instance }} is incomplete."

      - alert: ZkcellsCertificateExpires
        expr: (zkcells_gateway_certificate_expiry_seconds > 0) - time() < 7 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within a week; its log shows failed reloads."

  # For services that use the library, and for mirrors. Gateways have ZkcellsCellDown.
  - name: zkcells-clients
    rules:
      # After a failed dial, this fires until a call dials the cell again.
      - alert: ZkcellsClientDisconnected
        expr: zkcells_sessions_disconnected{job!="zkcells"} > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is not connected to the cell {{ $labels.cell }}."

      - alert: ZkcellsSessionExpired
        expr: increase(zkcells_sessions_expired_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "A session of {{ $labels.instance }} in {{ $labels.cell }} has expired."

      - alert: ZkcellsGuardLost
        expr: increase(zkcells_guards_lost_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has lost a lock or another guard in {{ $labels.cell }}; its log has the path."
