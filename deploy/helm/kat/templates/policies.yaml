{{- if .Values.pdb.create }}
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "kat.metadata" (dict "root" .) }}
spec:
  {{- $least := toString .Values.pdb.minAvailable }}
  {{- if regexMatch "^[0-9]" (toString .Values.pdb.maxUnavailable) }}
  maxUnavailable: {{ .Values.pdb.maxUnavailable }}
  {{- /* 51% is the default of other charts, and would block the drain of a small cluster for ever. */}}
  {{- else if or (not (regexMatch "^[0-9]" $least)) (and (eq $least "51%") (lt (int .Values.replicaCount) 3)) }}
  maxUnavailable: 1
  {{- else }}
  minAvailable: {{ $least }}
  {{- end }}
  selector:
    matchLabels: {{- include "kat.selector" . | nindent 6 }}
    # The finished Job of Bitnami's chart 12 has those labels too, and would block all evictions.
    matchExpressions:
      - {key: statefulset.kubernetes.io/pod-name, operator: Exists}
{{- end }}
{{- $policy := .Values.networkPolicy }}
{{- $name := include "kat.fullname" . }}
{{- $isWanted := $policy.enabled }}
{{- $old := dict }}
{{- /* A lookup that the API refuses fails the release. */}}
{{- if ne (toString $isWanted) "false" }}
{{- $old = include "kat.existing" (list . "networking.k8s.io/v1" "NetworkPolicy" $name) | fromJson }}
{{- end }}
{{- if eq (toString $isWanted) "" }}
{{- $isNew := not (include "kat.existing" (list . "apps/v1" "StatefulSet" $name) | fromJson) }}
{{- $isWanted = or $isNew $old }}
{{- end }}
{{- if $isWanted }}
{{- $isLimited := and (has "Egress" (dig "spec" "policyTypes" list $old)) (not (has dict (dig "spec" "egress" list $old))) }}
{{- if and $isLimited (not (kindIs "bool" $policy.allowExternalEgress)) }}
{{- fail "the present network policy limits egress: set networkPolicy.allowExternalEgress to true, or to false with Kubernetes' API in networkPolicy.extraEgress" }}
{{- end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "kat.metadata" (dict "root" .) }}
spec:
  podSelector:
    matchLabels: {{- include "kat.selector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  egress:
    {{- if eq (toString $policy.allowExternalEgress) "false" }}
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    - ports: [{port: 2379}, {port: 2380}]
      to:
        - podSelector:
            matchLabels: {{- include "kat.selector" . | nindent 14 }}
    {{- with $policy.extraEgress }}
    {{- include "kat.expand" (list $ .) | nindent 4 }}
    {{- end }}
    {{- else }}
    # The addresses of Kubernetes' API and of the bucket are unknown here.
    - {}
    {{- end }}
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
        {{- with $policy.ingressNSMatchLabels }}
        - namespaceSelector:
            matchLabels: {{- include "kat.strings" (list $ .) | nindent 14 }}
          {{- with $policy.ingressNSPodMatchLabels }}
          podSelector:
            matchLabels: {{- include "kat.strings" (list $ .) | nindent 14 }}
          {{- end }}
        {{- end }}
      {{- end }}
    - ports: [{port: 2381}]
    {{- with .Values.networkPolicy.extraIngress }}
    {{- include "kat.expand" (list $ .) | nindent 4 }}
    {{- end }}
{{- end }}
