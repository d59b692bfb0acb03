//! [`AnyIo`]: the trait for boxing a connection of any transport.

use tokio::io::{AsyncRead, AsyncWrite};

/// A connection over TCP, a Unix socket or TLS.
pub trait AnyIo: AsyncRead + AsyncWrite + Unpin + Send {}

impl<I: AsyncRead + AsyncWrite + Unpin + Send> AnyIo for I {}
