//! Reports the state of the process to the service manager, as `sd_notify` does.
//!
//! The socket of the service manager has a path, or an abstract name that begins
//! with `@`. The crate `sd-notify` supports neither the latter nor a timeout.

use std::env;
use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use sd_notify::NotifyState;

/// The environment variable with the address of the service manager's socket.
const NOTIFY_SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";

/// The timeout for sending a notification, in case the service manager does not read its socket.
const NOTIFY_SEND_TIMEOUT: Duration = Duration::from_millis(500);

/// Sends states such as `READY=1` to systemd. An error is only logged: the process works without a
/// service manager.
pub fn notify(states: &[NotifyState<'_>]) {
    let Some(socket) = env::var_os(NOTIFY_SOCKET_VARIABLE) else { return };
    if let Err(why) = send_notification(&socket, states) {
        tracing::debug!(%why, "cannot reach the service manager");
    }
}

fn send_notification(name: &OsStr, states: &[NotifyState<'_>]) -> io::Result<()> {
    let address = match name.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(NOTIFY_SEND_TIMEOUT))?;
    let text: String = states.iter().map(|state| format!("{state}\n")).collect();
    socket.send_to_addr(text.as_bytes(), &address).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_may_have_an_abstract_name() {
        let name = format!("kat-manager-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).unwrap();
        let manager = UnixDatagram::bind_addr(&address).unwrap();
        let ready = || send_notification(OsStr::new(&format!("@{name}")), &[NotifyState::Ready]);
        ready().unwrap();
        let mut buffer = [0; 64];
        let length = manager.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], b"READY=1\n");
        assert!((0..100_000).any(|_| ready().is_err()), "a full queue is an error");
        assert!(
            send_notification(OsStr::new("@kat-no-such-socket"), &[NotifyState::Ready]).is_err()
        );
    }
}
