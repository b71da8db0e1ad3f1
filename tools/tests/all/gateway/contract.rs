//! The contract suite for connections, through a cell port.

use std::sync::Arc;

use zkcells::{Auth, CellName, Cells, Conn, Pending, SessionOptions, ZkConn, ZkPath};
use zkcells_server::Gateway;
use zkcells_testkit::contract::Subject;
use zkcells_testkit::contract_suite;

use crate::support::gateway_options::GatewayOptions as _;
use crate::support::servers::addrs;

/// A real cell through a cell port of a gateway.
#[derive(Default)]
struct ThroughGateway(Arc<tokio::sync::OnceCell<Gateway>>);

impl Subject for ThroughGateway {
    fn connect(&self, auth: Vec<Auth>) -> Pending<Arc<dyn Conn>> {
        let gateway = self.0.clone();
        Pending::new(async move {
            let config = format!(r#"{{"nyc": {{"addrs": "{}", "root": "/"}}}}"#, addrs("sjc"));
            let cells = Cells::builder().config_json(config).local_cell("nyc").build()?;
            // The version of the real servers, because permissions differ.
            let options = Gateway::builder(cells).with_version([3, 8, 0]);
            let start = || options.with_root(CellName::local()).bind("127.0.0.1:0");
            let servers = gateway.get_or_try_init(start).await?.address().to_string();
            let options =
                auth.into_iter().fold(SessionOptions::default(), SessionOptions::with_auth);
            Ok(Arc::new(ZkConn::connect(&servers, options).await?) as Arc<dyn Conn>)
        })
    }

    fn top(&self) -> ZkPath {
        ZkPath::root()
    }
}

contract_suite!(gateway, ThroughGateway::default());
