{{/* Names and labels. They equal those of Bitnami's chart, so that an upgrade takes it over. */}}

{{- define "kat.name" -}}
{{ .Values.nameOverride | default (eq .Chart.Name "kat" | ternary "etcd" .Chart.Name) }}
{{- end }}

{{- define "kat.fullname" -}}
{{- $name := include "kat.name" . }}
{{- if .Values.fullnameOverride }}
{{- .Values.fullnameOverride }}
{{- else if or (contains $name .Release.Name) (eq .Release.Name "kat") }}
{{- .Release.Name }}
{{- else }}
{{- .Release.Name }}-{{ $name }}
{{- end }}
{{- end }}

{{/* The host of the client Service, and the domain of the pods. */}}
{{- define "kat.host" -}}
{{ include "kat.fullname" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}
{{- define "kat.domain" -}}
{{ include "kat.fullname" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "kat.clientPort" -}}
{{- $port := int .Values.service.ports.client }}
{{- eq $port 2379 | ternary (int .Values.service.port) $port }}
{{- end }}

{{- define "kat.clientUrl" -}}
{{- $tls := include "kat.tls" (list . "client") | fromJson }}
{{- $tls.scheme }}://{{ include "kat.host" . }}:{{ include "kat.clientPort" . }}
{{- end }}

{{- define "kat.serviceAccount" -}}
{{- $account := .Values.serviceAccount }}
{{- $account.name | default ($account.create | ternary (include "kat.fullname" .) "default") }}
{{- end }}

{{/* Without the component, which the pods of Bitnami's chart 8 lack during a takeover. */}}
{{- define "kat.selector" -}}
app.kubernetes.io/name: {{ include "kat.name" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Takes (list ROOT VALUE). Prints the value as YAML, with its templates expanded. */}}
{{- define "kat.expand" -}}
{{- $text := toYaml (last .) }}
{{- if contains "{{" $text }}{{ tpl $text (first .) }}{{ else }}{{ $text }}{{ end }}
{{- end }}

{{/* Prints a string or an integer. Helm would print a large integer of a file as 1e+09. */}}
{{- define "kat.text" -}}
{{- if and (kindIs "float64" .) (eq (floor .) .) }}{{ int64 . }}{{ else }}{{ . }}{{ end }}
{{- end }}

{{/* Takes (list ROOT MAP…). Prints labels or annotations; the last map with a key wins. */}}
{{- define "kat.strings" -}}
{{- $all := dict }}
{{- range $map := rest . }}
{{- range $key, $value := include "kat.expand" (list (first $) ($map | default dict)) | fromYaml }}
{{- $_ := set $all $key (include "kat.text" $value) }}
{{- end }}
{{- end }}
{{- toYaml $all }}
{{- end }}

{{/* Takes a dict with `root`, and optionally `suffix`, `name`, `namespace`, `labels`, `annotations`. */}}
{{- define "kat.metadata" -}}
{{- $root := .root }}
{{- $own := include "kat.selector" $root | fromYaml }}
{{- $_ := set $own "app.kubernetes.io/component" "etcd" }}
{{- $_ = set $own "app.kubernetes.io/managed-by" $root.Release.Service }}
{{- $_ = set $own "helm.sh/chart" (print "kat-" $root.Chart.Version | replace "+" "_") -}}
metadata:
  name: {{ .name | default (print (include "kat.fullname" $root) (.suffix | default "")) | quote }}
  namespace: {{ .namespace | default $root.Release.Namespace | quote }}
  labels: {{- include "kat.strings" (list $root $root.Values.commonLabels $own .labels) | nindent 4 }}
  {{- if or .annotations $root.Values.commonAnnotations }}
  annotations:
    {{- include "kat.strings" (list $root $root.Values.commonAnnotations .annotations) | nindent 4 }}
  {{- end }}
{{- end }}
