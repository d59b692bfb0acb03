{{/* The names and labels that the objects share. */}}

{{- define "name" }}{{ .Release.Name }}-etcd{{ end }}

{{- define "domain" }}
{{- include "name" . }}-headless.{{ .Release.Namespace }}.svc.cluster.local
{{- end }}

{{/* Prints a map in JSON. */}}
{{- define "labels" }}
{{- $labels := dict "app.kubernetes.io/name" "etcd" "app.kubernetes.io/instance" .Release.Name }}
{{- if eq (int .Values.generation) 12 }}
{{- $_ := set $labels "app.kubernetes.io/component" "etcd" }}
{{- end }}
{{- toJson $labels }}
{{- end }}
