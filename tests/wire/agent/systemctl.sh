#!/bin/bash
# The part of systemctl that tests need on a machine without systemd: it starts the service as its
# installed unit says, waits until it is ready, and stops it. `default` does what a boot does.

unit=/usr/lib/systemd/system/kat-agent.service
pid=/var/service.pid
enabled=/etc/systemd/system/multi-user.target.wants/kat-agent.service

# The file lasts as long as the service. A signal would not tell: other tests soon get the same pid.
is_active() {
	[ -e $pid ]
}

start() {
	! is_active || return 0
	mkdir -p /var/lib/kat-agent /var/lib/kat /run/kat-agent
	rm -f /run/notify

	coproc perl -MSocket -e '$| = 1; socket(S, PF_UNIX, SOCK_DGRAM, 0);
		bind(S, sockaddr_un("/run/notify")) or die; print "bound\n"; alarm 90;
		do { recv(S, $state, 4096, 0) } until $state =~ /^READY=1/m'
	# Bash unsets this variable when the listener ends, which may be before the `wait`.
	listener=$COPROC_PID
	read -r _ <&"${COPROC[0]}"

	STATE_DIRECTORY=/var/lib/kat-agent:/var/lib/kat RUNTIME_DIRECTORY=/run/kat-agent \
		NOTIFY_SOCKET=/run/notify setsid bash -c '(echo $BASHPID >"$0" && exec "$@"); rm "$0"' \
		$pid $(sed -n 's/^ExecStart=//p' $unit) </dev/null >>/var/log/kat-agent.log 2>&1 &
	wait "$listener" || { tail -n 20 /var/log/kat-agent.log >&2; return 1; }
}

stop() {
	! is_active || kill "$(cat $pid)"
	while is_active; do sleep 0.1; done
}

now=
for word; do
	case $word in
	--now) now=yes ;;
	MainPID) cat $pid 2>/dev/null || echo 0 ;;
	enable | disable | start | stop | restart | is-active | daemon-reload | default) command=$word ;;
	esac
done
case $command in
enable) mkdir -p "${enabled%/*}" && ln -sf $unit $enabled ;;
disable) rm -f $enabled ;;
default) [ ! -e $enabled ] || start ;;
esac
case $command$now in
enableyes | start) start ;;
disableyes | stop) stop ;;
restart) stop && start ;;
is-active) is_active ;;
esac
