//! Sets the options of a gateway within one expression.

use std::net::IpAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;

use zkcells::{CacheOptions, CellName, Tls};
use zkcells_server::{CellsOption, GatewayBuilder, IpNet, Limits};

macro_rules! setters {
    ($it:ident; $($name:ident($($argument:ident: $type:ty),*) => $change:expr;)*) => {
        pub trait GatewayOptions: Into<GatewayBuilder> {
            $(fn $name(self, $($argument: $type),*) -> GatewayBuilder {
                let mut $it: GatewayBuilder = self.into();
                $change;
                $it
            })*
        }
    };
}

setters! {
    it;
    with_cache(cache: CacheOptions) => it.cache = cache;
    with_version(version: [u32; 3]) => it.version = version;
    with_limits(limits: Limits) => it.limits = limits;
    with_max_watches(paths: usize) => it.max_watches = paths;
    with_max_per_address(connections: usize) => it.max_per_address = connections;
    with_proxy_protocol_from(network: IpNet) => it.proxy_protocol_sources.push(network);
    with_audit_log(file: impl Into<PathBuf>) => it.audit_log = Some(file.into());
    with_rate_limit(per_second: NonZeroU32) => it.rate_limit = Some(per_second);
    with_tick(tick: Duration) => it.tick = tick;
    with_tls(tls: Tls) => it.tls = Some(tls);
    with_shared_certificates() => it.shares_certificates = true;
    with_root(cell: CellName) => it.root = Some(cell);
    with_http_writes(cells: CellsOption) => it.web.writes = Some(cells);
    with_allowed_host(name: &str) => it.web.allowed_hosts.push(name.into());
    with_http_token_file(file: impl Into<PathBuf>) => it.web.login.token_file = Some(file.into());
    with_http_user_header(name: &str, proxies: impl IntoIterator<Item = IpAddr>) =>
        it.web.login.user_header = Some((name.into(), proxies.into_iter().collect()));
}

impl GatewayOptions for GatewayBuilder {}
