//! No client can exhaust a gateway, or crowd out the others.

use zkcells::ErrorKind;
use zkcells_server::Limits;

use super::*;
use crate::support::table::Table;

const LARGE: usize = 256 << 10;

#[tokio::test]
async fn the_caches_of_all_cells_share_one_budget() {
    let cells = Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:").build().unwrap();
    let direct = zkcells::MetaConn::new(cells.clone());
    let cache = CacheOptions::default().with_max_bytes(4 * LARGE as u64).with_acl_bound(LIMIT * 10);
    let running = Running::start(Gateway::builder(cells).with_cache(cache)).await;
    let mut client = RawClient::connect(&running.read_port).await;
    for path in (0..8).flat_map(|n| [format!("/zk/nyc/{n}"), format!("/zk/sjc/{n}")]) {
        direct.create(&path, vec![0; LARGE], Mode::Persistent).await.unwrap();
        client.call_all([sync(&path), Request::GetData { path, watch: true }]).await;
    }
    let is_within_budget = || async {
        (LARGE..=4 * LARGE)
            .contains(&(running.metric("zkcells_gateway_cache_bytes").await as usize))
    };
    until("the eviction", is_within_budget).await;
    // The entry is gone, and the client's watch is not.
    direct.set("/zk/nyc/0", "", zkcells::Version::Any).await.unwrap();
    client.call(sync("/zk/nyc")).await.unwrap();
    assert_eq!(client.events.len(), 1);
}

#[tokio::test]
async fn eviction_removes_the_watches_that_no_client_needs() {
    let (server, proxy, _direct) = cell().await;
    let cache = CacheOptions::default().with_max_bytes(0).with_acl_bound(LIMIT * 10);
    let running = Running::start(gateway_to(whole(&proxy.addr())).with_cache(cache)).await;
    RawClient::connect(&running.read_port)
        .await
        .call_all([get("/zk/nyc/a"), get("/zk/nyc/a")])
        .await;
    let address = server.address().to_string();
    until("no watches", || async { ask(&address, "mntr").await.contains("zk_watch_count\t0\n") })
        .await;
}

#[tokio::test]
async fn requests_wait_while_a_client_does_not_read_its_replies() {
    let (_server, proxy, direct) = cell().await;
    direct.create("/large", vec![0; 4 * LARGE - 1000], Mode::Persistent).await.unwrap();
    let config = json!({ "nyc": whole(&proxy.addr()), "sjc": whole(&proxy.addr()) });
    let cells = Cells::builder().config_json(config.to_string()).build().unwrap();
    let running = Running::start(Gateway::builder(cells).with_tick(LIMIT / 10)).await;
    let mut slow = RawClient::connect(&running.read_port).await;
    let mut other = RawClient::connect(&running.read_port).await;
    // More than the kernel buffers.
    let reads = std::iter::repeat_n(get("/zk/nyc/large"), 100);
    // A request for another cell starts when the gateway has taken all replies before it.
    let last = Request::GetAllChildrenNumber { path: "/zk/sjc".into() };
    let requests: Vec<_> = [sync("/zk/nyc")].into_iter().chain(reads).chain([last]).collect();
    slow.send(&requests).await;
    for _ in 0..50 {
        other.call_all([sync("/zk/nyc"), get("/zk/nyc/large")]).await;
    }
    assert_eq!(sent(&proxy, OpCode::GetAllChildrenNumber), 0);
    for _ in &requests {
        slow.reply().await.unwrap().unwrap();
    }
    assert_eq!(sent(&proxy, OpCode::GetAllChildrenNumber), 1);
}

#[tokio::test]
async fn only_so_many_requests_of_a_client_are_in_flight() {
    let (_server, proxy, _direct) = cell().await;
    let running = Running::start(gateway_to(whole(&proxy.addr()))).await;
    for (port, root) in running.ports() {
        let read = get(&format!("{root}/a"));
        let mut client = RawClient::connect(port).await;
        client.call_all([add_auth("ann:secret"), read.clone()]).await;
        proxy.clear_log();
        client.send(&vec![read; 3000]).await;
        for _ in 0..3000 {
            client.reply().await.unwrap().unwrap();
        }
        let reads = proxy.log().into_iter().filter(|entry| entry.op == Some(OpCode::GetData));
        let in_flight = reads.scan(0, |count, entry| {
            *count += if entry.direction == Direction::ToServer { 1 } else { -1 };
            Some(*count)
        });
        assert!((2..=1024).contains(&in_flight.max().unwrap()));
    }
}

#[tokio::test]
async fn the_limit_of_watches_also_holds_on_a_dedicated_session() {
    let running = Running::start(gateway_to(json!("memory:")).with_max_watches(2)).await;
    let mut client = RawClient::connect(&running.read_port).await;
    let watch = |name| Request::Exists { path: format!("/zk/nyc/{name}"), watch: true };
    let replies =
        client.pipeline([watch("a"), add_auth("ann:secret"), watch("b"), watch("d")]).await;
    assert_eq!(replies[2..], [Err(ErrorCode::NO_NODE), Err(ErrorCode::THROTTLED_OP)]);
    // A watch that fires makes room.
    RawClient::connect(&running.cell_port).await.call(create("/a")).await.unwrap();
    assert_eq!(client.pipeline([sync("/zk/nyc"), watch("d")]).await[1], Err(ErrorCode::NO_NODE));
}

#[tokio::test]
async fn many_credentials_cost_one_session_and_lock_nobody_out() {
    let (_server, proxy, _direct) = cell().await;
    let running = Running::start(gateway_to(whole(&proxy.addr()))).await;
    let mut client = RawClient::connect(&running.read_port).await;
    for number in 0..64 {
        client.call_all([add_auth(&format!("user{number}:secret")), get("/zk/nyc/a")]).await;
    }
    assert_eq!(running.metric("zkcells_gateway_client_links").await, 1);
    assert_eq!(client.call(add_auth("one:more")).await, Err(ErrorCode::AUTH_FAILED));
    RawClient::connect(&running.read_port)
        .await
        .call_all([add_auth("one:more"), get("/zk/nyc/a")])
        .await;
}

#[tokio::test]
async fn an_address_has_only_so_many_connections() {
    let running = Running::start(gateway_to(json!("memory:")).with_max_per_address(3)).await;
    let first = RawClient::connect(&running.read_port).await;
    let mut fresh = first.session.clone();
    fresh.session_id = 0;
    let mut clients = vec![first];
    while clients.len() < 3 {
        clients.push(RawClient::resume(&running.read_port, &fresh).await.unwrap());
    }
    assert_eq!(RawClient::handshake(&running.read_port, &fresh).await.err(), Some(Refusal::Closed));
    clients.pop();
    RawClient::resume(&running.read_port, &fresh).await.unwrap();
}

/// A server for `connections` clients. Like ZooKeeper at `maxClientCnxns`, it closes further ones at once.
async fn small_server(connections: usize) -> Server {
    let mut limits = Limits::default();
    limits.connections = connections;
    let server = Server::memory().with_limits(limits);
    server.with_tick(LIMIT / 10).bind("127.0.0.1:0").await.unwrap()
}

/// Waits for the shared link and the sync link of a gateway without clients, and returns their sessions.
async fn own_sessions(proxy: &FaultProxy) -> Vec<i64> {
    until("both links", || async { proxy.sessions().len() == 2 }).await;
    proxy.sessions()
}

/// Opens dedicated sessions until the cell is full. Returns their clients.
async fn fill(running: &Running) -> Vec<RawClient> {
    let mut clients = Vec::new();
    while clients.len() < 3 {
        let mut client = RawClient::connect(&running.read_port).await;
        // A probe may take the last connection for a moment.
        if client.pipeline([add_auth("ann:secret"), get("/zk/nyc")]).await[1].is_ok() {
            clients.push(client);
        }
    }
    clients
}

#[tokio::test]
async fn a_full_server_fails_new_dedicated_sessions_and_is_named_by_the_check() {
    let server = small_server(5).await;
    let proxy = FaultProxy::start(&server.address().to_string()).await.unwrap();
    let running = Running::start(gateway_to(whole(&proxy.addr()))).await;
    own_sessions(&proxy).await;
    let _clients = soon("three clients", fill(&running)).await;
    let mut client = RawClient::connect_with_timeout(&running.read_port, LIMIT / 5).await;
    let [shared, _, dedicated] =
        client.pipeline([get("/zk/nyc"), add_auth("ann:secret"), get("/zk/nyc")]).await;
    assert_eq!((shared.is_ok(), dedicated), (true, Err(ErrorCode::CONNECTION_LOSS)));
    let problems = gateway_to(whole(&server.address().to_string())).check().await;
    assert!(problems[0].to_string().contains("maxClientCnxns"), "{problems:?}");
    assert_eq!(problems[0].kind(), ErrorKind::NotSent);
}

#[tokio::test]
async fn the_log_names_the_limit_of_a_full_server() {
    let server = small_server(0).await;
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_zk"));
    command.args(["--server", &server.address().to_string(), "gateway", "--port", "0"]);
    let mut child =
        command.stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
    while !soon("a warning", lines.next_line()).await.unwrap().unwrap().contains("maxClientCnxns") {
    }
}

#[tokio::test]
async fn the_shared_link_takes_the_connection_of_a_reader_if_the_server_is_full() {
    let server = small_server(6).await;
    let address = server.address().to_string();
    let proxy = FaultProxy::start(&address).await.unwrap();
    let running = Running::start(gateway_to(whole(&proxy.addr()))).await;
    let own = own_sessions(&proxy).await;
    let _clients = soon("three clients", fill(&running)).await;
    let mut fresh = RawClient::connect(&running.read_port).await.session;
    fresh.session_id = 0;
    let mut writer = RawClient::resume(&running.cell_port, &fresh).await.unwrap();
    // Other processes take the places of the gateway's own links.
    proxy.refuse();
    assert!(own.into_iter().all(|session| server.expire(session)));
    let _first = RawClient::resume(&address, &fresh).await.unwrap();
    let _second = RawClient::resume(&address, &fresh).await.unwrap();
    running.until_isro("ro").await;
    proxy.accept();
    running.until_isro("rw").await;
    assert!(running.metric("zkcells_gateway_client_links").await < 4);
    writer.call(get("/")).await.unwrap();
    // This works even if no connection is left for the sync link.
    RawClient::connect(&running.read_port).await.call(sync("/zk/nyc")).await.unwrap();
}

#[tokio::test]
async fn syncs_survive_the_expiry_of_either_session_of_the_gateway() {
    for link in 0..2 {
        let (server, proxy, direct) = cell().await;
        direct.create("/anchor", "", Mode::Persistent).await.unwrap();
        let running = Running::start(gateway_to(whole(&proxy.addr()))).await;
        let own = own_sessions(&proxy).await;
        let mut client = RawClient::connect(&running.read_port).await;
        client.call(get("/zk/nyc/a")).await.unwrap();
        assert!(server.expire(own[link]));
        let mut writer = RawClient::connect(&server.address().to_string()).await;
        writer.call(set("/a", "new")).await.unwrap();
        let [first, second, read] =
            client.pipeline([sync("/zk/nyc"), sync("/zk/nyc/a"), get("/zk/nyc/a")]).await;
        assert_eq!((first.err(), second.err()), (None, None), "{link}");
        assert!(matches!(read, Ok(Response::GetData { data: Some(it), .. }) if it == "new"));
    }
}

#[tokio::test]
async fn a_resuming_session_takes_the_connection_of_a_reader() {
    // Both cells are on one server, where each has two links of its own. The readers use `nyc`.
    for cell in ["nyc", "sjc"] {
        let server = small_server(7).await;
        let address = server.address().to_string();
        let mut holder = RawClient::connect(&address).await;
        holder.call(ephemeral("/lock")).await.unwrap();
        let proxy = FaultProxy::start(&address).await.unwrap();
        let config = json!({ "nyc": whole(&proxy.addr()), "sjc": whole(&proxy.addr()) });
        let cells = Cells::builder().config_json(config.to_string()).build().unwrap();
        let mut running = Running::start(Gateway::builder(cells).with_tick(LIMIT / 10)).await;
        let name = CellName::new(cell).unwrap();
        let port = running.gateway.bind_cell(&name, "127.0.0.1:0").await.unwrap().to_string();
        until("all links", || async { proxy.sessions().len() == 4 }).await;
        let session = holder.session.clone();
        drop(holder);
        let _readers = soon("three clients", fill(&running)).await;
        // The control: a new session finds the server full.
        let fresh = zkcells_wire::ConnectRequest { session_id: 0, ..session.clone() };
        assert_eq!(RawClient::handshake(&port, &fresh).await.err(), Some(Refusal::Closed));
        let mut holder = RawClient::resume(&port, &session).await.unwrap();
        holder.call(get("/lock")).await.unwrap();
    }
}

#[tokio::test]
async fn resuming_sessions_displace_readers_at_each_limit_of_the_gateway() {
    const SLOTS: usize = 4;
    let (server, proxy, _direct) = cell().await;
    let mut limits = Limits::default();
    limits.connections = SLOTS;
    let options = gateway_to(whole(&proxy.addr()));
    let mut table = Table::default();
    for (limit, options) in [
        ("total", options.clone().with_limits(limits)),
        ("per address", options.with_max_per_address(SLOTS)),
    ] {
        let running = Running::start(options).await;
        let mut sessions = Vec::new();
        for _ in 0..=SLOTS {
            sessions.push(RawClient::connect(&server.address().to_string()).await.session);
        }
        let fresh = zkcells_wire::ConnectRequest { session_id: 0, ..sessions[0].clone() };
        let _without_handshake = TcpStream::connect(&running.read_port).await.unwrap();
        let mut readers = Vec::new();
        for _ in 1..SLOTS {
            readers.push(RawClient::resume(&running.read_port, &fresh).await.unwrap());
        }
        let mut holders = Vec::new();
        for session in &sessions {
            holders.extend(RawClient::handshake(&running.cell_port, session).await.ok());
        }
        // The last session is the control: it finds no reader, and displaces no writer.
        if holders.len() != SLOTS {
            table.fail(limit, holders.len(), SLOTS);
            continue;
        }
        for reader in &mut readers {
            assert_eq!(reader.reply().await, None, "{limit}");
        }
        assert!(RawClient::handshake(&running.read_port, &fresh).await.is_err(), "{limit}");
        for holder in &mut holders {
            holder.call(get("/a")).await.unwrap();
        }
    }
}

mod real_time {
    use super::*;

    /// On a busy machine, the server needs so long for 80 MB that the gateway takes it for frozen.
    #[tokio::test]
    async fn a_reply_above_the_limit_fails_only_its_own_request() {
        let (_server, proxy, direct) = cell().await;
        for number in 0..17 {
            let name = format!("/a/{number}{}", "x".repeat(1_000_000));
            direct.create(name, "", Mode::Persistent).await.unwrap();
        }
        let running = Running::start(gateway_to(whole(&proxy.addr()))).await;
        let opened = own_sessions(&proxy).await;
        let list = Request::GetChildren { path: "/zk/nyc/a".into(), watch: false };
        let many = Request::MultiRead { ops: zkcells_wire::MultiRequest(vec![list; 4]) };
        let [large, next] =
            RawClient::connect(&running.read_port).await.pipeline([many, get("/zk/nyc/a")]).await;
        assert_eq!((large, next.is_ok()), (Err(ErrorCode::MARSHALLING), true));
        assert_eq!(proxy.sessions(), opened);
    }
}
