# A stand-in for Bitnami's chart for etcd, with stock etcd. It has that chart's names, selectors,
# paths and Secrets, which an upgrade to kat's chart meets, and none of its templates or scripts.
apiVersion: v2
name: etcd
version: 0.0.0
