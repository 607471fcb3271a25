# Alerting rules for Prometheus. Name this file under `rule_files`, and scrape port 7777 of every agent.
# The job may have any name, but each cluster needs a job of its own: an alert is raised once for each job.
groups:
  - name: sidecar
    rules:
      # Targets that have answered as an agent. The series renews itself for as long as the target exists.
      - record: sidecar:agent
        expr: |
          (up * 0 + 1) and on (job, instance) (
            sidecar_build_info or on (job, instance) last_over_time(sidecar:agent[1h])
          )

      # Agents that a larger part of the cluster lists as dead. In their view all other hosts and services are lost.
      - record: sidecar:agent_cut_off
        expr: |
          (sidecar_host_info * on (job, instance) group_left () sidecar_members)
          < on (job, host) group_left ()
          max by (job, host) (sidecar_host_dead * on (job, instance) group_left () sidecar_members)

      - alert: SidecarHostDead
        expr: max by (job, host) (sidecar_host_dead unless on (job, instance) sidecar:agent_cut_off) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Host {{ $labels.host }} is dead or cut off from the cluster
          description: If it is gone for good, run `sidecar members --forget {{ $labels.host }}` on another host.

      - alert: SidecarDataSplit
        expr: max by (job) (sidecar_problems{part="data",severity="failed"}) > 0
        labels:
          severity: critical
        annotations:
          summary: A service has data on more than one host
          description: Run `sidecar home`, and `sidecar doctor` on the hosts that it names. Delete no volume before.

      - alert: SidecarServiceDown
        expr: min by (job, service) (sidecar_service_healthy_instances unless on (job, instance) sidecar:agent_cut_off) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Service {{ $labels.service }} has no healthy instance
          description: >-
            {{ range printf "max by (cause) (sidecar_service_cause{job=%q,service=%q})" $labels.job $labels.service | query }}Cause:
            {{ .Labels.cause }}. {{ end }}Run `sidecar explain {{ $labels.service }}`.

      # One error is no outage, however few the calls are. `for` is longer than the range, so neither is a short burst.
      - alert: SidecarServiceFailing
        expr: |
          sum by (job, service) (rate(sidecar_service_call_errors_total[2m]))
            / sum by (job, service) (rate(sidecar_service_calls_total[2m])) >= 0.05
          and sum by (job, service) (increase(sidecar_service_call_errors_total[2m])) >= 3
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value | humanizePercentage }} of the calls to {{ $labels.service }} fail'
          description: Run `sidecar top` and `sidecar explain {{ $labels.service }}`.

      # Avoiding such an instance keeps its service below the limit of SidecarServiceFailing.
      - alert: SidecarInstanceFailing
        expr: max by (job, service, host, id) (max_over_time(sidecar_proxy_instance_failing[1m])) > 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: The instance {{ $labels.id }} of {{ $labels.service }} on {{ $labels.host }} passes its check, but fails its calls
          description: Run `sidecar explain {{ $labels.service }}`, and read the logs of the instance.

      # A target that has never answered counts as an agent if all others of its job that answer are agents.
      - alert: SidecarAgentDown
        expr: |
          (up == 0 and on (job, instance) sidecar:agent)
          or (
            (up == 0 and on (job) sidecar:agent)
            unless on (job) (up == 1 unless on (job, instance) sidecar:agent)
          )
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The agent at {{ $labels.instance }} cannot be scraped
          description: Run `sidecar doctor` on its host. If the host is retired, remove the target.

      # Such as an Envoy that has died, or a service port that cannot be opened.
      - alert: SidecarHostProblem
        expr: sidecar_problems{severity="failed"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The part {{ $labels.part }} of the agent at {{ $labels.instance }} does not work
          description: Run `sidecar doctor` on its host.

      # SidecarServiceFailing cannot see the clients of such a host.
      - alert: SidecarCallsNotCounted
        expr: sidecar_calls_counted == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The data plane at {{ $labels.instance }} hangs, has ended, or does not report its calls
          description: Run `sidecar top` for the reason.

      - alert: SidecarServiceDegraded
        expr: |
          max by (job, service) (sidecar_service_unhealthy_instances) > 0
          and max by (job, service) (sidecar_service_healthy_instances) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} of the instances of {{ $labels.service }} fail their check'
          description: Run `sidecar services {{ $labels.service }}`.

      - alert: SidecarDeployDiffers
        expr: max by (job, instance, service) (sidecar_deploy_difference) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The host at {{ $labels.instance }} does not run {{ $labels.service }} as its last deploy intended
          description: Run `sidecar status`.

      - alert: SidecarAgentNotReady
        expr: sidecar_ready == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The agent at {{ $labels.instance }} is not ready
          description: Run `sidecar doctor` on its host.

      - alert: SidecarSourceDown
        expr: sidecar_source_up == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The agent at {{ $labels.instance }} cannot read its source {{ $labels.source }}
          description: Run `sidecar doctor` on its host.

      - alert: SidecarRoutesNotApplied
        expr: sidecar_haproxy_applied == 0 or sidecar_kernel_applied == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The data plane at {{ $labels.instance }} lacks the current routes
          description: Run `sidecar doctor` on its host.

      - alert: SidecarClockWrong
        expr: sidecar_clock_correction_seconds != 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The clock at {{ $labels.instance }} is wrong by {{ $value }} s
          description: Check the time synchronisation of its host.

      - alert: SidecarNameConflict
        expr: increase(sidecar_name_conflicts_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: Another host has the name of the one at {{ $labels.instance }}
          description: Set a different SIDECAR_NODE_NAME on each.
