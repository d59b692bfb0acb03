{{- /* `helm test`: stock etcdctl writes, reads and deletes a key through the client Service. */}}
{{- $name := include "kat.fullname" . }}
{{- $tls := include "kat.tls" (list . "client") | fromJson }}
{{- /* With the members' name, the Services and the disruption budget would select this pod. */}}
{{- $labels := dict "app.kubernetes.io/name" (print (include "kat.name" .) "-test") "app.kubernetes.io/component" "test" (print $name "-client") "true" }}
apiVersion: v1
kind: Pod
{{ include "kat.metadata" (dict "root" . "suffix" "-test" "labels" $labels "annotations" (dict "helm.sh/hook" "test")) }}
spec:
  {{- include "kat.pod" . | nindent 2 }}
  restartPolicy: Never
  automountServiceAccountToken: false
  {{- $key := print "/helm-test/" $name }}
  initContainers:
    {{- include "kat.etcdctl" (list . "write" "put" $key "ok") | nindent 4 }}
    {{- include "kat.etcdctl" (list . "read" "get" $key) | nindent 4 }}
    # Unlike a get, this fails if the key is missing.
    {{- include "kat.etcdctl" (list . "check" "put" $key "--ignore-value") | nindent 4 }}
  containers:
    {{- include "kat.etcdctl" (list . "delete" "del" $key "--prev-kv") | nindent 4 }}
  {{- with $tls.secret }}
  volumes:
    - name: kat-client
      secret: {secretName: {{ quote . }}}
  {{- end }}

{{- /* Takes (list ROOT NAME ARGUMENT…). Prints a container that runs etcdctl as root. */}}
{{- define "kat.etcdctl" -}}
{{- $root := first . }}
{{- $tls := include "kat.tls" (list $root "client") | fromJson -}}
- name: {{ index . 1 }}
  {{- include "kat.container" $root | nindent 2 }}
  command: {{ prepend (slice . 2) "/usr/local/bin/etcdctl" | toJson }}
  resources:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {cpu: "1", memory: 128Mi}
  env:
    - {name: ETCDCTL_ENDPOINTS, value: {{ include "kat.clientUrl" $root | quote }}}
    - {name: ETCDCTL_DIAL_TIMEOUT, value: 20s}
    - {name: ETCDCTL_COMMAND_TIMEOUT, value: 20s}
    {{- with include "kat.password" $root | fromJson }}
    - {name: ETCDCTL_USER, value: root}
    - name: ETCDCTL_PASSWORD
      valueFrom:
        secretKeyRef: {name: {{ quote .secret }}, key: {{ quote .key }}}
    {{- end }}
    {{- if $tls.mutual }}
    - {name: ETCDCTL_CERT, value: {{ quote $tls.cert }}}
    - {name: ETCDCTL_KEY, value: {{ quote $tls.key }}}
    {{- end }}
    {{- if $tls.secret }}
    - {name: ETCDCTL_CACERT, value: {{ quote $tls.ca }}}
  volumeMounts:
    - {name: kat-client, mountPath: /etc/kat/client, readOnly: true}
    {{- end }}
{{- end }}
