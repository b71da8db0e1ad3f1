//! `ServerStream`: a connection to a server, with or without TLS.

use tokio::io::{AsyncRead, AsyncWrite};

/// A connection to a server, encrypted or not.
pub trait ServerStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ServerStream for S {}
