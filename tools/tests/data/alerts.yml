# For `promtool test rules`: each alert fires for a gateway with its fault, and none for a healthy gateway.
rule_files: [../../deploy/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - { series: 'up{instance="a",job="zkcells"}', values: 1x30 }
      - { series: 'zkcells_gateway_cell_up{instance="a",cell="nyc"}', values: 1x30 }
      - { series: 'zkcells_gateway_stale_replies_total{instance="a",cell="nyc"}', values: 0x30 }
      - { series: 'zkcells_gateway_request_duration_seconds_bucket{instance="a",kind="read",le="0.1"}', values: 0+600x30 }
      - { series: 'zkcells_gateway_request_duration_seconds_bucket{instance="a",kind="read",le="1"}', values: 0+600x30 }
      - { series: 'zkcells_gateway_request_duration_seconds_bucket{instance="a",kind="read",le="+Inf"}', values: 0+600x30 }
      - { series: 'zkcells_gateway_request_duration_seconds_count{instance="a",kind="read"}', values: 0+600x30 }
      - { series: 'zkcells_gateway_errors_total{instance="a",kind="read",code="NoNode"}', values: 0+60x30 }
      - { series: 'zkcells_gateway_refused_connections_total{instance="a"}', values: 0x30 }
      - { series: 'zkcells_gateway_throttled_requests_total{instance="a"}', values: 0x30 }
      - { series: 'zkcells_gateway_audit_dropped_total{instance="a"}', values: 0x30 }
      - { series: 'zkcells_gateway_certificate_expiry_seconds{instance="a"}', values: 0x30 }
      - { series: 'zkcells_sessions_disconnected{instance="b",cell="nyc"}', values: 0x30 }
      - { series: 'zkcells_sessions_expired_total{instance="b",cell="nyc"}', values: 1x30 }
      - { series: 'zkcells_guards_lost_total{instance="b",cell="nyc"}', values: 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 25m, exp_samples: [] }

  - interval: 1m
    input_series:
      - { series: 'zkcells_sessions_disconnected{instance="b",cell="nyc"}', values: 1x30 }
      - { series: 'zkcells_sessions_expired_total{instance="b",cell="nyc"}', values: 0x20 1x10 }
      - { series: 'zkcells_guards_lost_total{instance="b",cell="nyc"}', values: 0x20 1x10 }
    alert_rule_test:
      - alertname: ZkcellsClientDisconnected
        eval_time: 25m
        exp_alerts:
          - exp_labels: { instance: b, cell: nyc, severity: warning }
            exp_annotations: { summary: "b is not connected to the cell nyc." }
      - alertname: ZkcellsSessionExpired
        eval_time: 25m
        exp_alerts:
          - exp_labels: { instance: b, cell: nyc, severity: warning }
            exp_annotations: { summary: "A session of b in nyc has expired." }
      - alertname: ZkcellsGuardLost
        eval_time: 25m
        exp_alerts:
          - exp_labels: { instance: b, cell: nyc, severity: warning }
            exp_annotations: { summary: "b has lost a lock or another guard in nyc; its log has the path." }

  - interval: 1m
    input_series:
      - { series: 'up{instance="a",job="zkcells"}', values: 0x30 }
      - { series: 'zkcells_gateway_cell_up{instance="a",cell="nyc"}', values: 0x30 }
      - { series: 'zkcells_gateway_stale_replies_total{instance="a",cell="nyc"}', values: 0+60x30 }
      - { series: 'zkcells_gateway_request_duration_seconds_bucket{instance="a",kind="read",le="0.1"}', values: 0+540x30 }
      - { series: 'zkcells_gateway_request_duration_seconds_bucket{instance="a",kind="read",le="1"}', values: 0+600x30 }
      - { series: 'zkcells_gateway_request_duration_seconds_bucket{instance="a",kind="read",le="+Inf"}', values: 0+600x30 }
      - { series: 'zkcells_gateway_request_duration_seconds_count{instance="a",kind="read"}', values: 0+600x30 }
      - { series: 'zkcells_gateway_errors_total{instance="a",kind="read",code="ConnectionLoss"}', values: 0+60x30 }
      - { series: 'zkcells_gateway_refused_connections_total{instance="a"}', values: 0+60x30 }
      - { series: 'zkcells_gateway_throttled_requests_total{instance="a"}', values: 0+60x30 }
      - { series: 'zkcells_gateway_audit_dropped_total{instance="a"}', values: 0+60x30 }
      - { series: 'zkcells_gateway_certificate_expiry_seconds{instance="a"}', values: 86400x30 }
    alert_rule_test:
      - alertname: ZkcellsCertificateExpires
        eval_time: 25m
        exp_alerts:
          - exp_labels: { instance: a, severity: warning }
            exp_annotations: { summary: "The certificate of a expires within a week; its log shows failed reloads." }
      - alertname: ZkcellsGatewayDown
        eval_time: 25m
        exp_alerts:
          - exp_labels: { instance: a, job: zkcells, severity: warning }
            exp_annotations: { summary: "The gateway a cannot be scraped." }
      - alertname: ZkcellsNoGateway
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "No gateway can be scraped." }
      - alertname: ZkcellsCellDown
        eval_time: 25m
        exp_alerts:
          - exp_labels: { instance: a, cell: nyc, severity: critical }
            exp_annotations: { summary: "a cannot reach the cell nyc." }
      - alertname: ZkcellsStaleReplies
        eval_time: 25m
        exp_alerts:
          - exp_labels: { instance: a, cell: nyc, severity: warning }
            exp_annotations: { summary: "Clients of a read stale data of nyc." }
      - alertname: ZkcellsSlowRequests
        eval_time: 25m
        exp_alerts:
          - exp_labels: { instance: a, kind: read, severity: warning }
            exp_annotations: { summary: "1 % of the read requests at a take more than 0.5 s." }
      - alertname: ZkcellsRequestsFail
        eval_time: 25m
        exp_alerts:
          - exp_labels: { instance: a, kind: read, severity: critical }
            exp_annotations: { summary: "More than 1 % of the read requests at a fail." }
      - alertname: ZkcellsConnectionsRefused
        eval_time: 25m
        exp_alerts:
          - exp_labels: { instance: a, severity: warning }
            exp_annotations: { summary: "a refuses connections; its log has the reason." }
      - alertname: ZkcellsClientThrottled
        eval_time: 25m
        exp_alerts:
          - exp_labels: { instance: a, severity: warning }
            exp_annotations: { summary: "A client of a is at the rate limit; zk top --gateway-url names it." }
      - alertname: ZkcellsAuditLinesDropped
        eval_time: 25m
        exp_alerts:
          - exp_labels: { instance: a, severity: critical }
            exp_annotations: { summary: "The audit log of a is incomplete." }

  # No write gets a reply, while the cache serves a thousand times as many reads.
  - interval: 1m
    input_series:
      - { series: 'zkcells_gateway_request_duration_seconds_count{instance="a",kind="read"}', values: 0+60000x30 }
      - { series: 'zkcells_gateway_request_duration_seconds_count{instance="a",kind="write"}', values: 0x30 }
      - { series: 'zkcells_gateway_errors_total{instance="a",kind="read",code="ConnectionLoss"}', values: 0x30 }
      - { series: 'zkcells_gateway_errors_total{instance="a",kind="write",code="ConnectionLoss"}', values: 0+60x30 }
    alert_rule_test:
      - alertname: ZkcellsRequestsFail
        eval_time: 25m
        exp_alerts:
          - exp_labels: { instance: a, kind: write, severity: critical }
            exp_annotations: { summary: "More than 1 % of the write requests at a fail." }

  # The gateway b cannot reach member 2, but a can.
  - interval: 1m
    input_series:
      - { series: 'zkcells_member_ok{instance="a",cell="nyc",member="1"}', values: 0x30 }
      - { series: 'zkcells_member_ok{instance="a",cell="nyc",member="2"}', values: 1x30 }
      - { series: 'zkcells_member_ok{instance="b",cell="nyc",member="2"}', values: 0x30 }
      - { series: 'zkcells_ensemble_voters{instance="a",cell="nyc"}', values: 3x30 }
      - { series: 'zkcells_ensemble_spare_voters{instance="a",cell="nyc"}', values: 0x30 }
      - { series: 'zkcells_ensemble_voters{instance="a",cell="lab"}', values: 1x30 }
      - { series: 'zkcells_ensemble_spare_voters{instance="a",cell="lab"}', values: 0x30 }
      - { series: 'zkcells_ensemble_findings{instance="a",cell="nyc",check="disk-stalled",severity="failure"}', values: 1x30 }
      - { series: 'zkcells_ensemble_findings{instance="a",cell="nyc",check="member-down",severity="warning"}', values: 1x30 }
      - { series: 'zkcells_ensemble_findings{instance="a",cell="nyc",check="no-vote",severity="warning"}', values: 1x30 }
      - { series: 'zkcells_ensemble_verdict{instance="a",cell="nyc",verdict="degraded"}', values: 1x30 }
      - { series: 'zkcells_ensemble_verdict{instance="b",cell="nyc",verdict="unknown"}', values: 1x30 }
      - { series: 'zkcells_ensemble_verdict{instance="a",cell="lab",verdict="unknown"}', values: 1x30 }
    alert_rule_test:
      - eval_time: 25m
        alertname: ZkcellsEnsembleUnchecked
        exp_alerts:
          - exp_labels: { severity: warning, cell: lab }
            exp_annotations: { summary: "No gateway can check all members of lab; run zk status." }
      - eval_time: 25m
        alertname: ZkcellsMemberUnhealthy
        exp_alerts:
          - exp_labels: { severity: warning, cell: nyc, member: "1" }
            exp_annotations: { summary: "Member 1 of nyc is down, is slow, lags or has a stalled disk; run zk status." }
      - eval_time: 25m
        alertname: ZkcellsNoSpareVoter
        exp_alerts:
          - exp_labels: { severity: critical, cell: nyc }
            exp_annotations: { summary: "One more failure may stop nyc; run zk status." }
      - eval_time: 25m
        alertname: ZkcellsEnsembleFailing
        exp_alerts:
          - exp_labels: { severity: critical, cell: nyc, check: disk-stalled }
            exp_annotations: { summary: "nyc has the failure disk-stalled; run zk doctor." }
      - eval_time: 25m
        alertname: ZkcellsEnsembleWarning
        exp_alerts:
          - exp_labels: { severity: warning, cell: nyc, check: no-vote }
            exp_annotations: { summary: "nyc has the warning no-vote; run zk doctor." }
