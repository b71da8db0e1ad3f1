//! Replaces `srv` in builds without the feature `dns-srv`. They reject such addresses, so nothing here is called.

use std::net::SocketAddr;

use super::dns_reply::{DnsReply, LookupError};
use crate::model::SrvName;

pub(super) async fn targets(_: SrvName) -> Result<Vec<String>, String> {
    Ok(Vec::new())
}

pub(super) async fn addresses(_: &str, _: SocketAddr) -> Result<DnsReply, LookupError> {
    Ok(DnsReply::UnknownHost)
}
