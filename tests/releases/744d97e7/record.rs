//! Writes the nodes whose names or data differ from those of 6e8616d3. `make` builds it as an example of its release.
//!
//! `record SERVER` exits when all nodes exist.

use std::time::Duration;

use zkcells::recipes::{NewItem, Queue, Semaphore};
use zkcells::{Conn as _, SessionOptions, ZkConn};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let server = std::env::args().nth(1).ok_or("expected a server")?;
    let conn = ZkConn::connect(&server, SessionOptions::default().with_label("sjc")).await?;

    let semaphore = Semaphore::new(conn.clone(), "/raised-semaphore", 2);
    semaphore.acquire().await?.release().await;
    semaphore.set_limit(5).await?;

    let queue = Queue::new(conn.clone(), "/queue");
    queue.put(NewItem::new("rejected")).await?;
    queue.take().await?.set_aside().await?;
    queue.put(NewItem::new("not JSON")).await?;
    let taken = queue.take_json::<u32>().within(Duration::from_secs(2)).await;
    assert!(taken.is_err(), "the only item cannot be decoded");
    let queue = queue.with_max_attempts(1);
    queue.put(NewItem::new("out of attempts")).await?;
    queue.take().await?.release().await;
    let taken = queue.take().within(Duration::from_secs(2)).await;
    assert!(taken.is_err(), "the only item has no attempt left");

    conn.close().await?;
    Ok(())
}
