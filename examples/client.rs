//! raftkv's own client: a worker registers itself, and assigns a job while it holds a lock.
//!
//! ```sh
//! raftkvd demo
//! cargo run --example client
//! ```

use std::time::Duration;

use raftkv::client::{Client, Value};

const TTL: Duration = Duration::from_secs(30);

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoint = std::env::args().nth(1).unwrap_or("127.0.0.1:7101".to_owned());
    let mut client = Client::builder().endpoint(endpoint).build()?;
    client.discover()?;

    // The registration disappears if this process dies. A longer run would call `renew_lease`.
    let lease = client.grant_lease(TTL)?;
    client.set_with_lease(format!("workers:{}", std::process::id()), "idle", lease)?;

    let lock = client.lock("lock:scheduler", TTL)?;
    for worker in client.get_prefix("workers:")?.entries {
        let queue = format!("jobs:{}", String::from_utf8(worker.key)?);
        // The token is the revision of the lock's key, so a former holder cannot push.
        let token = lock.token().to_string();
        let condition = ["TXN", "IF", "REV", "lock:scheduler", &token];
        let reply =
            client.command(&[condition, ["THEN", "3", "RPUSH", &queue, "report"]].concat())?;
        if !matches!(reply, Value::Array(parts) if parts[0] == Value::Integer(1)) {
            return Err("the lock was lost".into());
        }
        println!("added a job to {queue}");
    }
    drop(lock);
    client.revoke_lease(lease)?;
    Ok(())
}
