{{- $job := printf "%s/%s" .Release.Namespace (include "kat.fullname" .) }}
{{- $monitor := .Values.metrics.podMonitor }}
{{- if $monitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
{{ include "kat.metadata" (dict "root" . "namespace" $monitor.namespace "labels" $monitor.additionalLabels) }}
spec:
  namespaceSelector:
    matchNames: [{{ quote .Release.Namespace }}]
  selector:
    matchLabels: {{- include "kat.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      {{- range $field := list "interval" "scrapeTimeout" }}
      {{- with get $monitor $field }}
      {{ $field }}: {{ . }}
      {{- end }}
      {{- end }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ quote $job }}}
        # The alerts name the instance, and a pod keeps its name but not its address.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
        {{- with $monitor.relabelings }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
{{- $rule := .Values.metrics.prometheusRule }}
{{- if $rule.enabled }}
{{- $rules := list }}
{{- range (.Files.Get "alerts.yml" | fromYaml).groups }}
{{- range .rules }}
{{- /* Without the job, the rules would fire for every etcd that Prometheus scrapes. */}}
{{- $_ := set . "expr" (regexReplaceAll `\b(up|(etcd|kat|process)_\w+)\b` .expr (printf "${1}{job=%q}" $job)) }}
{{- $_ = set .labels "namespace" $.Release.Namespace }}
{{- $rules = append $rules . }}
{{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "kat.metadata" (dict "root" . "namespace" $rule.namespace "labels" $rule.additionalLabels) }}
spec:
  groups:
    - name: kat
      rules: {{- concat $rules $rule.rules | toYaml | nindent 8 }}
{{- end }}
