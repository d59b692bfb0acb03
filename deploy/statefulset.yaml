# Three members on Kubernetes, from the image of Containerfile.etcd. Push it to your registry, set
# `image` below, then:
#
#   kubectl apply --filename statefulset.yaml
#
# Clients in the same namespace use http://kat:2379. There is no TLS and no authentication.
# Changing `replicas` does not add or remove members.

apiVersion: v1
kind: Service
metadata:
  name: kat
spec:
  selector:
    app.kubernetes.io/name: kat
  ports:
    - {name: client, port: 2379}
---
apiVersion: v1
kind: Service
metadata:
  name: kat-peers
spec:
  clusterIP: None
  # A member is ready only with a quorum, for which it must resolve the others first.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: kat
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kat
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: kat
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: kat
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: kat
  ingress:
    - ports: [{port: 2379}]
      from: [{podSelector: {}}]
    - ports: [{port: 2380}]
      from: [{podSelector: {matchLabels: {app.kubernetes.io/name: kat}}}]
    - ports: [{port: 2381}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kat
spec:
  serviceName: kat-peers
  replicas: 3
  # In order, the first pod would wait for a quorum for ever. Updates still go one at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: kat
  template:
    metadata:
      labels:
        app.kubernetes.io/name: kat
    spec:
      automountServiceAccountToken: false
      # A service named etcd would otherwise set ETCD_* variables.
      enableServiceLinks: false
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: kat
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: etcd
          image: localhost/kat-etcd
          imagePullPolicy: IfNotPresent
          command:
            - /usr/local/bin/etcd
            - --name=$(POD)
            - --data-dir=/var/lib/etcd/data
            - --listen-client-urls=http://0.0.0.0:2379
            - --listen-peer-urls=http://0.0.0.0:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --advertise-client-urls=http://$(POD).$(DOMAIN):2379
            - --initial-advertise-peer-urls=http://$(POD).$(DOMAIN):2380
            - --initial-cluster=kat-0=http://kat-0.$(DOMAIN):2380,kat-1=http://kat-1.$(DOMAIN):2380,kat-2=http://kat-2.$(DOMAIN):2380
            - --initial-cluster-state=new
            - --auto-compaction-retention=1h
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: DOMAIN
              value: kat-peers.$(NAMESPACE).svc
            # A pod that has lost its volume rejoins under a new member id. The first start then
            # waits for all three pods.
            - name: KAT_REPAIR
              value: replace
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # Allows 30 minutes for a takeover or a long raft log.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 900
          # /livez succeeds without a quorum: a restart would not restore one.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
