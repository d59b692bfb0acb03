{{- $password := include "kat.password" . | fromJson }}
{{- if $password.own }}
{{- $old := include "kat.existing" (list . "v1" "Secret" $password.secret) | fromJson | dig "data" $password.key "" }}
{{- /* The volumes survive `helm uninstall`, and their store still demands this password. */}}
{{- $keep := .Values.persistence.enabled | ternary (dict "helm.sh/resource-policy" "keep") dict }}
apiVersion: v1
kind: Secret
{{ include "kat.metadata" (dict "root" . "annotations" $keep) }}
type: Opaque
data:
  {{ $password.key }}: {{ coalesce (.Values.auth.rbac.rootPassword | default "" | b64enc) $old (randAlphaNum 24 | b64enc) | quote }}
{{- end }}
{{- $token := include "kat.token" . | fromJson }}
{{- if $token.own }}
{{- $key := include "kat.existing" (list . "v1" "Secret" $token.secret) | fromJson | dig "data" $token.key "" }}
{{- /* The key of a CA has 2,048 bits. That of genPrivateKey has 4,096, and takes seconds. */}}
{{- if not $key }}{{ $key = (genCA "unused" 1).Key | b64enc }}{{ end }}
---
apiVersion: v1
kind: Secret
{{ include "kat.metadata" (dict "root" . "name" $token.secret) }}
type: Opaque
data:
  {{ $token.key }}: {{ quote $key }}
{{- end }}
