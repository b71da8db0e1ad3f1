//! Takes the place of `tls` in builds without that feature.

use std::io;

use tokio::net::TcpStream;

use crate::model::Tls;

/// Cannot be created in this build.
#[derive(Clone)]
pub(crate) enum Encryption {}

impl Encryption {
    pub(crate) async fn load(_: Tls) -> Result<Self, String> {
        Err("this build has no TLS; enable the feature `tls` of zkcells".into())
    }

    pub(crate) async fn handshake(&self, _: &str, _: TcpStream) -> io::Result<TcpStream> {
        match *self {}
    }

    pub(crate) fn is_final(&self, _: &io::Error) -> bool {
        match *self {}
    }

    pub(crate) fn explain(&self, _: &io::Error) -> String {
        match *self {}
    }
}
