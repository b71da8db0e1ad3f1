//! A thumbnail service from the everyday recipes: a queue of jobs, ids from a counter, a semaphore that protects
//! the storage, a group of workers, and a configuration that can change while it runs.
//!
//! ```text
//! cargo run --example jobs                                                # a cell in memory
//! eval "$(cells/up)"; export ZK_CLIENT_LOCAL_CELL=nyc
//! cargo run --example jobs                                                # a real cell
//! ```
//!
//! With a real cell, look at it: `zk who /zk/nyc/thumbnails`, `zk queue ls /zk/nyc/thumbnails/jobs`.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use zkcells::recipes::{
    Counter, Group, ItemState, LiveValue, NewItem, Queue, Semaphore, TypedNode,
};
use zkcells::{Cells, Conn, Error, MetaConn, MountedConn, tree};

#[derive(Serialize, Deserialize)]
struct Config {
    width: u32,
}

#[derive(Serialize, Deserialize)]
struct Job {
    id: i64,
    image: String,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let cells = match std::env::var_os("ZK_CLIENT_CONFIG") {
        Some(_) => Cells::from_env()?,
        None => Cells::builder().cell("nyc", "memory:").local_cell("nyc").build()?,
    };
    let cells = Arc::new(MetaConn::new(cells));
    tree::ensure_path(&cells, "/zk/local/thumbnails").await?;
    // From here on, no path names a cell.
    let conn = Arc::new(MountedConn::new(cells.clone(), "/zk/local"));

    let config = TypedNode::<Config>::new(conn.clone(), "/thumbnails/config");
    config.update(|old| Ok(old.unwrap_or(Config { width: 320 }))).await?;
    let config = config.follow().await?;

    let images = ["a.png", "b.png", "notes.txt", "c.png"];
    let ids =
        Counter::new(conn.clone(), "/thumbnails/last-id").reserve(images.len().try_into()?).await?;
    let jobs = ids.zip(images).map(|(id, image)| NewItem::json(&Job { id, image: image.into() }));
    let queue =
        Queue::new(conn.clone(), "/thumbnails/jobs").with_max_len(1000).with_max_attempts(5);
    queue.put_all(jobs.collect::<Result<Vec<_>, _>>()?).await?;

    let workers = (1..=3).map(|number| {
        let name = format!("worker-{}-{number}", std::process::id());
        work(conn.clone(), name, queue.clone(), config.clone())
    });
    futures::future::try_join_all(workers).await?;

    for item in queue.list().await? {
        println!("left in the queue: {} ({:?})", item.name, item.state);
    }
    Ok(cells.close().await?)
}

/// Works on jobs until none is left.
async fn work(
    conn: Arc<MountedConn>,
    name: String,
    queue: Queue,
    config: LiveValue<Config>,
) -> Result<(), Error> {
    let workers = Group::new(conn.clone(), "/thumbnails/workers");
    let membership = workers.join(&name, "").await?;
    println!("{name} has joined; the group has {} members", workers.members().await?.len());
    let storage = Semaphore::new(conn, "/thumbnails/storage", 2);
    // The loop removes a job after `Ok`. After an error it retries the job, and sets it aside after five attempts. An
    // outage of another cell uses no attempt, so `?` is safe on any call of zkcells.
    let run = queue.run_json(until_drained(&queue), async |job: Job, delivery| {
        let permit = storage.acquire().until(delivery.stopped()).await?;
        // The work stops if the permit or the claim is lost.
        let resized = permit.run(async |_| resize(&job, config.get().width).await).await?;
        match resized {
            Ok(()) => println!("job {} is done: {}", job.id, job.image),
            Err(why) => {
                println!("job {} has failed: {why}", job.id);
                // No retry can turn this file into an image.
                delivery.set_aside().await?;
            }
        }
        Ok(())
    });
    run.await?;
    membership.leave().await;
    Ok(())
}

/// Stands for the signal that shuts a real worker down.
async fn until_drained(queue: &Queue) {
    while !queue
        .list()
        .await
        .is_ok_and(|items| items.iter().all(|it| it.state == ItemState::SetAside))
    {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Stands for the real work, which must be safe to repeat.
async fn resize(job: &Job, width: u32) -> Result<(), String> {
    tokio::time::sleep(Duration::from_millis(20)).await;
    if !job.image.ends_with(".png") {
        return Err(format!("{} cannot be resized to {width} pixels", job.image));
    }
    Ok(())
}
