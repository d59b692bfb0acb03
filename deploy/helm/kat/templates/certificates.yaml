{{- $name := include "kat.fullname" . }}
{{- range $side := list "client" "peer" }}
{{- $tls := include "kat.tls" (list $ $side) | fromJson }}
{{- if $tls.own }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
{{ include "kat.metadata" (dict "root" $ "suffix" (print "-" $side)) }}
spec:
  secretName: {{ $tls.secret }}
  issuerRef: {{- toYaml $.Values.certManager.issuerRef | nindent 4 }}
  commonName: {{ $name }}-{{ $side }}
  usages: [digital signature, key encipherment, server auth, client auth]
  dnsNames:
    - "*.{{ include "kat.domain" $ }}"
    {{- if eq $side "client" }}
    {{- $short := printf "%s.%s" $name $.Release.Namespace }}
    {{- $names := list (include "kat.host" $) (print $short ".svc") $short $name "localhost" }}
    {{- concat $names $.Values.certManager.dnsNames | toYaml | nindent 4 }}
  ipAddresses: [127.0.0.1]
    {{- end }}
{{- end }}
{{- end }}
