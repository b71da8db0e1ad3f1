//! Plans and reports take a few round trips for every 1,000 nodes, and download their data at most once.

use std::sync::Arc;

use bytes::Bytes;
use zkcells::tree::Entry;
use zkcells::{Acl, Conn, ConnExt as _, MemoryConn, Mode, Result, ZkPath, tree};
use zkcells_change::rollout::{Edit, Plan, Rollout, plan_removal};
use zkcells_change::{Depth, Fingerprint, SyncOptions};
use zkcells_data::archive::{Cut, CutOptions};
use zkcells_data::inspect::who::WhoReport;
use zkcells_data::sources::Subtree;

use crate::support::changes::{apply, sync};
use crate::support::distant::{LEAVES, check_round_trips, leaves};

/// Does the work `name` on `far`. What it needs beforehand is read from `near`, which takes no time.
async fn work(name: &str, near: &dyn Conn, far: &dyn Conn) -> Result<()> {
    let top = ZkPath::new("/a")?;
    let source = Subtree::at(far, "/a")?;
    let target = Subtree::at(far, "/b")?;
    match name {
        "cp -r" => {
            let cut = Cut::take(&source, CutOptions::default(), || {}).await?;
            sync(&cut, &target, &SyncOptions::default()).await?;
            Ok(())
        }
        "who" => WhoReport::below(far, &top, usize::MAX, |_| {}).await.map(drop),
        "fingerprints" => {
            let mut all = Vec::new();
            for (path, _) in leaves("/a") {
                all.push(Fingerprint::take(near, &path, Depth::Node, &[]).await?);
            }
            Fingerprint::check_all(far, &all).await
        }
        "subtree fingerprint" => Fingerprint::take(far, &top, Depth::Subtree, &[]).await.map(drop),
        "acl set -R" => {
            let mut plan = Plan::default();
            for (path, _) in leaves("/a") {
                let (acl, stat) = near.acl(&path).await?;
                let before = Entry::new(path, Bytes::new(), stat).with_acl(acl);
                plan.push(Edit::SetAcl {
                    before,
                    acl: vec![Acl::world(zkcells::vitess::PERM_FILE)],
                });
            }
            apply(far, &mut Rollout::new(plan)).await
        }
        "set" => {
            let mut plan = Plan::default();
            for (path, _) in leaves("/a") {
                let node = near.get(&path).await?;
                plan.push(Edit::Set {
                    before: Entry::new(path, node.data, node.stat),
                    data: "y".into(),
                });
            }
            apply(far, &mut Rollout::new(plan)).await
        }
        "rm -r" => apply(far, &mut Rollout::new(plan_removal(far, &top).await?)).await,
        _ => panic!("{name} is unknown"),
    }
}

#[tokio::test(start_paused = true)]
async fn plans_and_reports_take_few_round_trips_and_download_no_data_twice() {
    let near = Arc::new(MemoryConn::new());
    tree::create_many(&near, leaves("/a"), Mode::Persistent).await.unwrap();
    // Each row works on the trees that the earlier rows have left.
    let rows = [
        ("cp -r", 80, LEAVES),
        ("who", 15, LEAVES),
        ("fingerprints", 12, 0),
        ("subtree fingerprint", 15, 0),
        ("set", 12, 0),
        ("acl set -R", 40, 0),
        ("rm -r", 70, LEAVES),
    ];
    check_round_trips(near.clone(), &rows, async |name, far| work(name, &*near, &*far).await).await;
}
