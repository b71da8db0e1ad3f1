//! The results of a DNS lookup.

use std::net::SocketAddr;

/// What the DNS server of a `dns-srv://` address says about a host. Without addresses, the system is asked.
#[cfg_attr(not(feature = "dns-srv"), expect(dead_code, reason = "no such server is asked"))]
pub(super) enum DnsReply {
    Found(Vec<SocketAddr>),
    UnknownHost,
    ServerFailure,
}

/// Why a lookup has failed.
pub(super) struct LookupError {
    pub(super) why: String,
    /// Whether the previous result is still good, as after a temporary failure. The addresses of a removed name may
    /// belong to another ensemble by now.
    pub(super) keeps_previous: bool,
}
