# shellcheck shell=bash
# An unattended upgrade of nodes from the last release, and the roll-back. dpkg has no standard
# input, so a prompt fails.
RELEASE=previous create $NODES
install_package $NODES
on 'node-a node-c' 'echo "  memoryLimit: 1GiB" >>/etc/kat/cluster.kat; cp /etc/kat/cluster.kat edited'
on node-a 'systemctl enable --now kat-agent'
put_greeting node-a
for guest in node-b node-c; do
	on $guest "$(join_command) --exit; systemctl enable --now kat-agent"
done
healthy $NODES

on "$NODES" 'ln -s /share/current/*.deb .'
follow_block operations.md 'Upgrade and roll back' 2
on "$NODES" "$(runs_installed_program kat-agent)"
on 'node-a node-c' 'cmp edited /etc/kat/cluster.kat'
on node-b 'grep etcdClientPort /etc/kat/cluster.kat'
survives_reboot $NODES

follow_block ../CHANGELOG.md 'Roll back to 0.7.0' 1 node-c
survives_reboot $NODES
follow_block ../CHANGELOG.md 'Roll back to 0.7.0' 1 'node-a node-b'
on "$NODES" "$(runs_installed_program kat-agent)"
on 'node-a node-c' 'cmp edited /etc/kat/cluster.kat'
survives_reboot $NODES
