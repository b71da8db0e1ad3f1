//! Replaces `tls` in builds without that feature.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::TcpStream;
use zkcells::{Error, ErrorKind, Tls};

use super::log::ClientLog;
use super::stream::{ClientStream, Service};

pub(crate) type Encrypted = TcpStream;

pub(crate) fn tcp_of(stream: &Encrypted) -> &TcpStream {
    stream
}

/// Cannot be created in this build.
pub enum ListenerTls {}

#[expect(missing_docs, reason = "`tls` documents these methods")]
impl ListenerTls {
    pub fn load(_: &Tls, _: Arc<ClientLog>) -> Result<Self, Error> {
        let err = Error::new("load", "TLS certificates", ErrorKind::Config);
        Err(err
            .with_detail("this build has no TLS; enable the feature `tls` of zkcells-test-server"))
    }

    pub fn reload(&self) -> Result<(), Error> {
        match *self {}
    }

    pub fn expiry(&self) -> u64 {
        match *self {}
    }

    pub async fn watch(self: Arc<Self>) {}

    pub(crate) fn accept(self: Arc<Self>, _: TcpStream, _: SocketAddr, _: Service) -> ClientStream {
        match *self {}
    }
}
