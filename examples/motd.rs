//! The program of the guide to global data: it writes a message at the source, and reads the copy in its own site.
//!
//! It needs real cells and their mirrors, as `etc/docs/global-data.md` shows.

use zkcells::{Cells, Conn, ConnExt, ErrorKind, GlobalConn, MetaConn, Mode, Result, tree};

#[tokio::main]
async fn main() -> Result<()> {
    let meta = MetaConn::new(Cells::from_env()?);
    let conn = GlobalConn::from_pattern(meta, "/zk/global/config", "/zk/*/config")?;
    let result = run(&conn, std::env::args().nth(1)).await;
    // This ends the sessions with all cells, also after an error.
    conn.close().await?;
    result
}

async fn run(conn: &GlobalConn, new_message: Option<String>) -> Result<()> {
    if let Some(message) = new_message {
        match tree::put(conn, "/zk/global/config/motd", message, Mode::Persistent).await {
            Ok(_) => println!("all sites have the message"),
            // The source has the write, and the mirrors will copy it, so do not repeat it.
            Err(err) if err.kind() == ErrorKind::NotReplicated => eprintln!("{err}"),
            Err(err) => return Err(err),
        }
    }
    let node = conn.get("/zk/local/config/motd").await?;
    println!("{}", String::from_utf8_lossy(&node.data));
    Ok(())
}
