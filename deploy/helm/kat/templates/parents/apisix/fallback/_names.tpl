{{/*
APISIX's chart names the Secret of the root password with this template, which Bitnami's chart for
etcd brings along. Of several definitions Helm takes the one with the shortest path, so this one
yields to that of any other dependency.
*/}}
{{- define "common.names.fullname" }}{{ include "kat.fullname" . }}{{ end }}
