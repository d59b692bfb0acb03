//! [`Source`]: a watch on one connection. Its user decides how to continue when that breaks.

use etcd_client::{WatchOptions, WatchResponse};
use tonic::Status;

use crate::connection::{Clients, Connection};
use crate::error::{Error, Obstacle, Result, is_stale_identity};
use crate::keys::revision;
use kat_proto::ids::Revision;

/// What is watched.
#[derive(Clone, Debug)]
pub(crate) enum Target {
    Key(String),
    Prefix(String),
}

impl Target {
    pub(crate) fn key(&self) -> &str {
        match self {
            Target::Key(key) | Target::Prefix(key) => key,
        }
    }
}

pub(crate) struct Source {
    /// The revision of the member when the watch was created.
    pub(crate) created: Revision,
    stream: etcd_client::WatchStream,
    connection: Connection,
    endpoint: usize,
    doing: String,
}

impl Source {
    /// Returns once the store has confirmed the watch.
    pub(crate) async fn open(
        connection: &Connection,
        target: &Target,
        start: Revision,
    ) -> Result<Source> {
        let create = |mut clients: Clients| async move {
            let mut options = WatchOptions::new().with_prev_key().with_progress_notify();
            if let Target::Prefix(_) = target {
                options = options.with_prefix();
            }
            let options = Some(options.with_start_revision(start.0));
            let mut stream = clients.watch.watch(target.key(), options).await?;
            let response = accept(stream.message().await)?;
            Ok((stream, revision(response.header()), clients.endpoint))
        };
        let doing = format!("watch {:?}", target.key());
        let (stream, created, endpoint) = Box::pin(connection.read(&doing, create)).await?;
        Ok(Source { created, stream, connection: connection.clone(), endpoint, doing })
    }

    /// Returns the events of whole revisions, or a progress notice. After
    /// [`Error::Unavailable`], a new watch may succeed.
    pub(crate) async fn next(&mut self) -> Result<WatchResponse> {
        let message = self.stream.message().await;
        if let Ok(Some(response)) = &message
            && response.compact_revision() != 0
        {
            return Err(Error::Compacted {
                compact_revision: Revision(response.compact_revision()),
            });
        }
        accept(message).map_err(|error| {
            let error = Error::from_client(&error, &self.doing, false);
            if is_stale_identity(&error) {
                // The next watch logs in, or is refused.
                let (why, detail) = (Obstacle::Unreachable, error.to_string());
                return Error::Unavailable { why, maybe_applied: false, detail };
            }
            self.connection.turn_from(self.endpoint);
            error
        })
    }
}

fn accept(
    message: Result<Option<WatchResponse>, etcd_client::Error>,
) -> Result<WatchResponse, etcd_client::Error> {
    let response = message?.ok_or_else(|| Status::unavailable("the watch ended"))?;
    // A watch is refused in words, which hold the text of a status.
    let reason = response.cancel_reason();
    let text = reason.rsplit_once("desc = ").map_or(reason, |(_, text)| text);
    if response.canceled() { Err(Status::unknown(text).into()) } else { Ok(response) }
}
