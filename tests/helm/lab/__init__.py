"""A Kubernetes of one node, with a real kubelet and containerd.

The node is a machine that QEMU emulates, so it has its own kernel and cgroups, and needs neither a
container engine nor hardware virtualisation. The control plane and CoreDNS run beside it, at full
speed. The network plugin enforces no network policy.

cluster.py starts all of it. node.py builds the machine, images.py small images for it, and
network.py connects it. api.py reads from the API, services.py replaces kube-proxy, and logs.py
keeps the pods' logs.
"""
