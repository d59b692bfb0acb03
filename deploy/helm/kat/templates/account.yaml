{{- $name := include "kat.fullname" . }}
{{- $account := .Values.serviceAccount }}
{{- if $account.create }}
apiVersion: v1
kind: ServiceAccount
{{ include "kat.metadata" (dict "root" . "name" (include "kat.serviceAccount" .) "labels" $account.labels "annotations" $account.annotations) }}
automountServiceAccountToken: {{ $account.automountServiceAccountToken }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "kat.metadata" (dict "root" .) }}
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ quote $name }}]
    verbs: [get]
  # The first pod bootstraps no empty cluster beside the volume of a pod above the size.
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    resourceNames:
      {{- range untilStep 1 9 1 }}
      - data-{{ $name }}-{{ . }}
      {{- end }}
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "kat.metadata" (dict "root" .) }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ quote $name }}}
subjects:
  - kind: ServiceAccount
    name: {{ include "kat.serviceAccount" . | quote }}
    namespace: {{ quote .Release.Namespace }}
