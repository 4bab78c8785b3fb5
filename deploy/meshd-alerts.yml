# What somebody should be woken for, and what can wait until the morning.
groups:
  - name: meshd
    rules:
      - alert: MeshdLayersMissing
        expr: max by (model) (meshd_model_layers_missing or on (instance) meshd_layers_missing) > 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} layers are in no node's memory: answers come slowly from spares, or not at all"
          remedy: "meshd doctor --url http://ANY-NODE:8090"
      # Without targets every other rule is silent. A target that refuses the key counts as none.
      - alert: MeshdNoTargets
        expr: absent(up{job="meshd"} == 1)
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "no node is scraped: the room is down, or Prometheus cannot see it"
          remedy: "check the URL under http_sd_configs, and that /etc/prometheus/meshd.key holds the read key"
      - alert: MeshdNoRedundancy
        expr: min(meshd_layer_replicas_min) == 1
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "some layers are on one node only"
          remedy: "meshd doctor says on which, and what starts a second one"
      - alert: MeshdNodeDown
        expr: up{job="meshd"} == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} does not answer"
      - alert: MeshdQuarantine
        expr: increase(meshd_admissions_total{verdict="quarantine"}[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} refused a peer that computed something else than it should"
      - alert: MeshdSlowFailover
        expr: histogram_quantile(0.95, sum by (le) (rate(meshd_failover_stall_seconds_bucket[15m]))) > 3
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "answers stand still for {{ $value }} s when a stage is replaced"
