# Three members of stock etcd.
{{- $name := include "name" . }}
{{- $domain := include "domain" . }}
{{- $members := list }}
{{- range until 3 }}
{{- $members = append $members (printf "%s-%d=http://%s-%d.%s:2380" $name . $name . $domain) }}
{{- end }}
{{- $service := printf "http://%s.%s.svc.cluster.local:2379" $name .Release.Namespace }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
spec:
  replicas: 3
  serviceName: {{ $name }}-headless
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ include "labels" . }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ .Values.persistence.size }}}}
  template:
    metadata:
      labels: {{ include "labels" . }}
    spec:
      # Without this, Kubernetes would keep the name of kat's account in a rollback.
      serviceAccountName: default
      securityContext: {fsGroup: 1001}
      volumes:
        - {name: scripts, configMap: {name: {{ $name }}-scripts}}
        {{- if .Values.auth.token.enabled }}
        - {name: token, secret: {secretName: {{ $name }}-jwt-token}}
        {{- end }}
      initContainers: {{ toJson .Values.initContainers }}
      containers:
        - name: etcd
          image: {{ .Values.image }}
          imagePullPolicy: Never
          command: [sh, /scripts/start.sh]
          securityContext:
            runAsUser: 1001
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
          volumeMounts:
            - {name: data, mountPath: /bitnami/etcd}
            - {name: scripts, mountPath: /scripts}
            {{- if .Values.auth.token.enabled }}
            - {name: token, mountPath: /token}
            {{- end }}
          env:
            - {name: MY_POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: DOMAIN, value: {{ $domain }}}
            - {name: ETCD_NAME, value: $(MY_POD_NAME)}
            - {name: ETCD_DATA_DIR, value: /bitnami/etcd/data}
            - {name: ETCD_LISTEN_CLIENT_URLS, value: "http://0.0.0.0:2379"}
            - {name: ETCD_LISTEN_PEER_URLS, value: "http://0.0.0.0:2380"}
            - name: ETCD_ADVERTISE_CLIENT_URLS
              value: http://$(MY_POD_NAME).{{ $domain }}:2379,{{ $service }}
            - name: ETCD_INITIAL_ADVERTISE_PEER_URLS
              value: http://$(MY_POD_NAME).{{ $domain }}:2380
            - {name: ETCD_INITIAL_CLUSTER, value: {{ join "," $members | quote }}}
            - {name: ETCD_INITIAL_CLUSTER_STATE, value: new}
            - {name: ETCD_INITIAL_CLUSTER_TOKEN, value: etcd-cluster-k8s}
            {{- if .Values.auth.token.enabled }}
            - name: ETCD_AUTH_TOKEN
              value: jwt,priv-key=/token/jwt-token.pem,sign-method=RS256,ttl=10m
            {{- end }}
          readinessProbe:
            httpGet: {path: /health, port: client}
            periodSeconds: 3
            timeoutSeconds: 5
          # The upgrade must replace a probe that needs a shell.
          livenessProbe:
            exec: {command: [sh, -c, "true"]}
            initialDelaySeconds: 60
            periodSeconds: 60
            timeoutSeconds: 30
          {{- if eq (int .Values.generation) 8 }}
          lifecycle:
            preStop:
              exec: {command: [sh, /scripts/leave.sh]}
          {{- end }}
