# The stand-in always has three members.

# 8: a preStop hook removes the member. 12: no hook, and the selector has the component.
generation: 12
# An image with etcd, etcdctl and a shell.
image: ""
# The RSA key that signs tokens.
tokenKey: ""

# These have the names of the real chart.
initContainers: []
auth:
  rbac: {create: true}
  token: {enabled: true}
persistence:
  size: 8Gi
