# The kubelet of the emulated node, without the periodic work that no test needs.
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
clusterDomain: cluster.local
clusterDNS: [$GATEWAY]
resolvConf: ""
makeIPTablesUtilChains: false
# Only the lab's network namespace reaches this node.
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
# The kubelet then logs that it finds no file system for its evictions, which is harmless.
localStorageCapacityIsolation: false
volumeStatsAggPeriod: -1s
nodeStatusUpdateFrequency: 30s
containerLogMonitorInterval: 5m
