{{- if .Values.pdb.create }}
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "kat.metadata" (dict "root" .) }}
spec:
  {{- if regexMatch "^[0-9]" (toString .Values.pdb.maxUnavailable) }}
  maxUnavailable: {{ .Values.pdb.maxUnavailable }}
  {{- else }}
  minAvailable: {{ eq (toString .Values.pdb.minAvailable) "" | ternary "51%" .Values.pdb.minAvailable }}
  {{- end }}
  selector:
    matchLabels: {{- include "kat.selector" . | nindent 6 }}
    # The finished Job of Bitnami's chart 12 has those labels too, and would block all evictions.
    matchExpressions:
      - {key: statefulset.kubernetes.io/pod-name, operator: Exists}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "kat.metadata" (dict "root" .) }}
spec:
  podSelector:
    matchLabels: {{- include "kat.selector" . | nindent 6 }}
  # No rule for egress: the addresses of Kubernetes' API and of the bucket are unknown here.
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2379}, {port: 2380}]
      from:
        - podSelector:
            matchLabels: {{- include "kat.selector" . | nindent 14 }}
    - ports: [{port: 2379}]
      {{- if not .Values.networkPolicy.allowExternal }}
      from:
        - podSelector:
            matchLabels: { {{- include "kat.fullname" . }}-client: "true"}
      {{- end }}
    - ports: [{port: 2381}]
    {{- with .Values.networkPolicy.extraIngress }}
    {{- include "kat.expand" (list $ .) | nindent 4 }}
    {{- end }}
{{- end }}
