{{- $service := .Values.service }}
apiVersion: v1
kind: Service
{{ include "kat.metadata" (dict "root" . "annotations" $service.annotations) }}
spec:
  type: {{ $service.type }}
  selector: {{- include "kat.selector" . | nindent 4 }}
  {{- with $service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  ports:
    - name: client
      port: {{ include "kat.clientPort" . }}
      targetPort: client
      {{- if and $service.nodePorts.client (ne $service.type "ClusterIP") }}
      nodePort: {{ int $service.nodePorts.client }}
      {{- end }}
    {{- if eq $service.type "ClusterIP" }}
    - name: peer
      port: {{ eq (int $service.ports.peer) 2380 | ternary $service.peerPort $service.ports.peer | int }}
      targetPort: peer
    {{- end }}
---
apiVersion: v1
kind: Service
{{ include "kat.metadata" (dict "root" . "suffix" "-headless") }}
spec:
  type: ClusterIP
  clusterIP: None
  # A member is ready only with a quorum, for which it must resolve the others first.
  publishNotReadyAddresses: true
  selector: {{- include "kat.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
