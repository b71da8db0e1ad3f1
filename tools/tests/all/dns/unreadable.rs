//! A zone does not deny the names that it cannot read.

use zkcells::naming::{Service, ServiceEntry};
use zkcells::{Acl, Cells, ConnExt as _, MemoryEnsemble, Mode, Perms, Version, naming};
use zkcells_server::dns::{Answer, Kind, Zone, ZoneOptions};

use crate::support::table::Table;
use crate::support::tls_front::TlsSite;
use crate::support::{soon, until};

#[tokio::test]
async fn dns_does_not_deny_a_name_that_it_may_not_read() {
    let mut table = Table::default();
    for (private, name, expected) in [
        (None, "x.a.zk", Answer::NoRecords),
        (Some("/web"), "b.zk", Answer::Unknown),
        (Some("/web/a"), "x.a.zk", Answer::Unknown),
        (Some("/web/a/x"), "a.zk", Answer::Unknown),
        (Some("/web/a"), "b.zk", Answer::NoRecords),
        (Some("/web/a"), "c.zk", Answer::NoName),
    ] {
        let conn =
            MemoryEnsemble::from_json(r#"{"/web/a/x": "", "/web/b": ""}"#).unwrap().connect();
        // This node has the same name as `a/x`, whose longer path wins even if it is unreadable.
        let rival = r#"{"entries": [{"ipv4": "10.0.0.9"}]}"#;
        conn.create("/web/x.a", rival, Mode::Persistent).await.unwrap();
        if let Some(path) = private {
            conn.set_acl(path, vec![Acl::world(Perms::ADMIN)], Version::Any).await.unwrap();
        }
        let cells = Cells::builder().cell("nyc", "memory:").local_cell("nyc").build().unwrap();
        let zone = Zone::new(conn, &cells, "zk", "/web", ZoneOptions::default()).unwrap();
        soon("the zone", zone.ready()).await;
        let answer = zone.answer(name, Kind::A);
        table.check((private, name), answer, expected);
    }
}

#[tokio::test]
async fn an_unreadable_node_hides_dns_names_only_in_its_cell() {
    for (cell, is_served) in [("nyc", false), ("sjc", true)] {
        let nodes = r#"{"/zk/nyc/web/a/x": "", "/zk/sjc/web": ""}"#;
        let conn = MemoryEnsemble::from_json(nodes).unwrap().connect();
        let entries = r#"{"entries": [{"ipv4": "10.0.0.9"}]}"#;
        conn.create(format!("/zk/{cell}/web/x.a"), entries, Mode::Persistent).await.unwrap();
        conn.set_acl("/zk/nyc/web/a", vec![Acl::world(Perms::ADMIN)], Version::Any).await.unwrap();
        let cells = Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:");
        let cells = cells.local_cell("nyc").build().unwrap();
        let zone = Zone::new(conn, &cells, "zk", "/zk/*/web", ZoneOptions::default()).unwrap();
        soon("the zone", zone.ready()).await;
        let answer = zone.answer("x.a.zk", Kind::A);
        assert_eq!(matches!(answer, Answer::Records(_)), is_served, "{cell}: {answer:?}");
    }
}

#[tokio::test]
async fn a_zone_that_starts_without_the_certificate_file_recovers() {
    let site = TlsSite::start().await;
    let web = Service::from([ServiceEntry::address("10.0.0.1".parse().unwrap())]);
    naming::write(&site.server.ensemble().connect(), "/ns/web", &web, Version::Any).await.unwrap();
    site.rename("ca.pem", "away.pem");
    let cells = Cells::builder().cell("nyc", "memory:").build().unwrap();
    let zone = Zone::new(site.conn.clone(), &cells, "zk", "/ns", ZoneOptions::default()).unwrap();
    soon("the end of the wait", zone.ready()).await;
    site.rename("away.pem", "ca.pem");
    until("the name", || async { matches!(zone.answer("web.zk", Kind::A), Answer::Records(_)) })
        .await;
}
