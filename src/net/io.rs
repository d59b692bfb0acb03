//! [`AnyIo`]: a connection behind a pointer, whatever it runs over.

use tokio::io::{AsyncRead, AsyncWrite};

/// A connection over TCP, a Unix socket or TLS.
pub trait AnyIo: AsyncRead + AsyncWrite + Unpin + Send {}

impl<I: AsyncRead + AsyncWrite + Unpin + Send> AnyIo for I {}
