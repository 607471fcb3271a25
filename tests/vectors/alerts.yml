# Cases of the alerting rules at their real durations, for `promtool test rules`.
rule_files: [../../packaging/alerts.yml]
evaluation_interval: 1m
tests:
  - name: of a partition, only the view of the larger part counts
    interval: 1m
    input_series:
      - {series: 'sidecar_host_info{job="j",instance="1",host="a"}', values: 1x5}
      - {series: 'sidecar_host_info{job="j",instance="2",host="b"}', values: 1x5}
      - {series: 'sidecar_host_info{job="j",instance="3",host="c"}', values: 1x5}
      - {series: 'sidecar_members{job="j",instance="1"}', values: 2x5}
      - {series: 'sidecar_members{job="j",instance="2"}', values: 2x5}
      - {series: 'sidecar_members{job="j",instance="3"}', values: 1x5}
      - {series: 'sidecar_host_dead{job="j",instance="1",host="c"}', values: 1x5}
      - {series: 'sidecar_host_dead{job="j",instance="2",host="c"}', values: 1x5}
      - {series: 'sidecar_host_dead{job="j",instance="3",host="a"}', values: 1x5}
      - {series: 'sidecar_host_dead{job="j",instance="3",host="b"}', values: 1x5}
      - {series: 'sidecar_service_healthy_instances{job="j",instance="1",service="on-a"}', values: 1x5}
      - {series: 'sidecar_service_healthy_instances{job="j",instance="3",service="on-a"}', values: 0x5}
      - {series: 'sidecar_service_healthy_instances{job="j",instance="1",service="on-c"}', values: 0x5}
      - {series: 'sidecar_service_healthy_instances{job="j",instance="3",service="on-c"}', values: 1x5}
    promql_expr_test:
      - expr: count by (alertname, host, service) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="SidecarHostDead",host="c"}', value: 1}
          - {labels: '{alertname="SidecarServiceDown",service="on-c"}', value: 1}

  - name: errors count from 5 % of the calls of all hosts, if they last and are not single ones
    interval: 1m
    input_series:
      - {series: 'sidecar_service_calls_total{job="j",instance="1",service="fails"}', values: 0+100x10}
      - {series: 'sidecar_service_call_errors_total{job="j",instance="1",service="fails"}', values: 0+11x10}
      - {series: 'sidecar_service_calls_total{job="j",instance="2",service="fails"}', values: 0+100x10}
      - {series: 'sidecar_service_call_errors_total{job="j",instance="2",service="fails"}', values: 0x10}
      - {series: 'sidecar_service_calls_total{job="j",instance="1",service="below"}', values: 0+100x10}
      - {series: 'sidecar_service_call_errors_total{job="j",instance="1",service="below"}', values: 0+4x10}
      - {series: 'sidecar_service_calls_total{job="j",instance="1",service="rare"}', values: 0+2x10}
      - {series: 'sidecar_service_call_errors_total{job="j",instance="1",service="rare"}', values: 0+1x10}
      - {series: 'sidecar_service_calls_total{job="j",instance="1",service="burst"}', values: 0+100x10}
      - {series: 'sidecar_service_call_errors_total{job="j",instance="1",service="burst"}', values: 0 0 0 90x7}
    promql_expr_test:
      - expr: count by (alertname, service) (count_over_time(ALERTS{alertstate="firing"}[10m]))
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="SidecarServiceFailing",service="fails"}', value: 1}

  - name: a failing instance is reported once for all hosts, if that lasts
    interval: 1m
    input_series:
      - {series: 'sidecar_proxy_instance_failing{job="j",instance="1",service="web",host="c",id="lasts"}', values: 1x10}
      - {series: 'sidecar_proxy_instance_failing{job="j",instance="2",service="web",host="c",id="lasts"}', values: 1x10}
      - {series: 'sidecar_proxy_instance_failing{job="j",instance="1",service="web",host="c",id="brief"}', values: 1 1 stale}
    promql_expr_test:
      - expr: count by (alertname, id) (count_over_time(ALERTS{alertstate="firing"}[10m]))
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="SidecarInstanceFailing",id="lasts"}', value: 1}

  - name: agents are told from other targets without the name of their job, also after hours
    interval: 1m
    input_series:
      - {series: 'up{job="agents",instance="fine"}', values: 1x200}
      - {series: 'sidecar_build_info{job="agents",instance="fine"}', values: 1x200}
      - {series: 'up{job="agents",instance="never-reached"}', values: 0x200}
      - {series: 'up{job="mixed",instance="lost-agent"}', values: 1 0x199}
      - {series: 'sidecar_build_info{job="mixed",instance="lost-agent"}', values: 1 stale}
      - {series: 'up{job="mixed",instance="database"}', values: 1x200}
      - {series: 'up{job="mixed",instance="lost-database"}', values: 0x200}
      - {series: 'up{job="other",instance="printer"}', values: 0x200}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3h
        exp_samples:
          - {labels: '{alertname="SidecarAgentDown",instance="lost-agent"}', value: 1}
          - {labels: '{alertname="SidecarAgentDown",instance="never-reached"}', value: 1}

  - name: each warning fires
    interval: 1m
    input_series:
      - {series: 'sidecar_service_healthy_instances{job="j",instance="1",service="web"}', values: 1x12}
      - {series: 'sidecar_service_unhealthy_instances{job="j",instance="1",service="web"}', values: 1x12}
      - {series: 'sidecar_ready{job="j",instance="1"}', values: 0x12}
      - {series: 'sidecar_source_up{job="j",instance="1",source="docker"}', values: 0x12}
      - {series: 'sidecar_kernel_applied{job="j",instance="1"}', values: 0x12}
      - {series: 'sidecar_clock_correction_seconds{job="j",instance="1"}', values: -90x12}
      - {series: 'sidecar_deploy_difference{job="j",instance="1",service="web",reason="stopped"}', values: 1x12}
      - {series: 'sidecar_name_conflicts_total{job="j",instance="1"}', values: 0+1x12}
    promql_expr_test:
      - expr: count by (severity) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - {labels: '{severity="warning"}', value: 7}

  - name: a data plane that has died or hangs raises a warning
    interval: 1m
    input_series:
      - {series: 'sidecar_problems{job="j",instance="1",part="envoy",severity="failed"}', values: 1x10}
      - {series: 'sidecar_problems{job="j",instance="2",part="keys",severity="warning"}', values: 1x10}
      - {series: 'sidecar_calls_counted{job="j",instance="2"}', values: 1x10}
      - {series: 'sidecar_calls_counted{job="j",instance="3"}', values: 0x10}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="SidecarHostProblem",instance="1"}', value: 1}
          - {labels: '{alertname="SidecarCallsNotCounted",instance="3"}', value: 1}

  - name: split data raises one critical alert at once
    interval: 10s
    input_series:
      - {series: 'sidecar_problems{job="j",instance="1",part="data",severity="failed"}', values: 1x6}
      - {series: 'sidecar_problems{job="j",instance="2",part="data",severity="failed"}', values: 1x6}
      - {series: 'sidecar_problems{job="k",instance="3",part="data",severity="warning"}', values: 1x6}
    promql_expr_test:
      - expr: count by (alertname, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 0s
        exp_samples:
          - {labels: '{alertname="SidecarDataSplit",job="j",severity="critical"}', value: 1}
