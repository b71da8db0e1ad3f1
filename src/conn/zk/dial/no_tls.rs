//! Replaces `tls` in builds without that feature.

use std::io;
use std::path::Path;

use tokio::net::TcpStream;

use crate::model::Tls;

pub(crate) fn read_subject(_: &Path, _: &Tls) -> Option<String> {
    None
}

/// Cannot be created in this build.
#[derive(Clone)]
pub(super) enum Encryption {}

impl Encryption {
    pub(super) async fn load(_: Tls) -> Result<Self, String> {
        Err("this build has no TLS; enable the feature `tls` or `tls-aws-lc-rs` of zkcells".into())
    }

    pub(super) async fn handshake<S>(&self, _: &str, _: S) -> io::Result<S> {
        match *self {}
    }

    pub(super) fn own_expiry(&self) -> Option<u64> {
        match *self {}
    }

    pub(super) fn own_subject(&self) -> Option<String> {
        match *self {}
    }

    pub(super) fn peer_expiry(&self, _: &TcpStream) -> Option<u64> {
        match *self {}
    }

    pub(super) fn is_final(&self, _: &io::Error) -> bool {
        match *self {}
    }

    pub(super) fn explain(&self, _: &io::Error) -> String {
        match *self {}
    }
}
