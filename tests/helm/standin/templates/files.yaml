# The scripts, the root password and the key for tokens. The test enables authentication.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "name" . }}-scripts
data: {{- (.Files.Glob "*.sh").AsConfig | nindent 2 }}
{{- if .Values.auth.rbac.create }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "name" . }}
data:
  etcd-root-password: {{ randAlphaNum 10 | b64enc }}
{{- end }}
{{- if .Values.auth.token.enabled }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "name" . }}-jwt-token
data:
  jwt-token.pem: {{ b64enc .Values.tokenKey }}
{{- end }}
