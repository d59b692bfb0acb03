//! [`Proxy`]: a proxy whose connections can be cut, silenced or slowed while the server runs.

use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use super::Server;
use crate::server::CLIENT;

/// Forwards connections to a server.
pub(super) struct Proxy {
    pub(super) endpoint: String,
    state: Arc<Mutex<State>>,
}

#[derive(Clone, Default)]
struct State {
    cut: CancellationToken,
    silenced: CancellationToken,
    delay: Duration,
}

impl Proxy {
    pub(super) async fn to(server: &Server) -> Proxy {
        Proxy::to_port(server.port(CLIENT)).await
    }

    pub(super) async fn to_port(port: u16) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::<Mutex<State>>::default();
        let proxy = Proxy { endpoint, state: Arc::clone(&state) };
        tokio::spawn(async move {
            while let Ok((mut near, _)) = listener.accept().await {
                let (State { cut, silenced, .. }, state) = (state.lock().clone(), state.clone());
                tokio::spawn(cut.run_until_cancelled_owned(async move {
                    // Errors of a connection are seen by its client.
                    let forwarding = forward(&mut near, port, &state);
                    if silenced.run_until_cancelled(forwarding).await.is_none() {
                        pending::<()>().await;
                    }
                }));
            }
        });
        proxy
    }

    /// Lets the open connections carry nothing, as after the loss of a host. New ones work.
    pub(super) fn silence(&self) {
        std::mem::take(&mut self.state.lock().silenced).cancel();
    }

    pub(super) fn delay_requests(&self, delay: Duration) {
        self.state.lock().delay = delay;
    }

    /// Closes all connections; new ones are closed at once.
    pub(super) fn cut(&self) {
        self.state.lock().cut.cancel();
    }

    pub(super) fn restore(&self) {
        self.state.lock().cut = CancellationToken::new();
    }
}

async fn forward(near: &mut TcpStream, port: u16, state: &Mutex<State>) -> io::Result<()> {
    let mut far = TcpStream::connect(("127.0.0.1", port)).await?;
    near.set_nodelay(true).and(far.set_nodelay(true))?;
    let ((mut from_near, mut to_near), (mut from_far, mut to_far)) = (near.split(), far.split());
    let requests = async {
        let mut buffer = vec![0; 1 << 16];
        while from_near.peek(&mut [0]).await? > 0 {
            let delay = state.lock().delay;
            if !delay.is_zero() {
                crate::wait::latency(delay).await;
            }
            let length = from_near.read(&mut buffer).await?;
            to_far.write_all(&buffer[..length]).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = requests => ended,
        ended = copy(&mut from_far, &mut to_near) => ended.map(drop),
    }
}
