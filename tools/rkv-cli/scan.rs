//! `--scan`: lists the keys that match a pattern, one per line, without blocking the node.

use std::io::{self, Write as _};

use raftkv::client::{Client, Value};

use crate::Outcome;
use crate::render::{self, OutputFormat};

pub fn run(client: &mut Client, pattern: &[u8], output: OutputFormat) -> io::Result<Outcome> {
    let (mut cursor, mut stdout) = (b"0".to_vec(), io::BufWriter::new(io::stdout().lock()));
    loop {
        let scan: [&[u8]; 6] = [b"SCAN", &cursor, b"MATCH", pattern, b"COUNT", b"1000"];
        let page = client.command(&scan);
        let Value::Array(page) = page.map_err(io::Error::other)? else { break };
        let [Value::Bulk(next), Value::Array(keys)] = &page[..] else { break };
        keys.iter().try_for_each(|key| stdout.write_all(&render::reply(key, &[], output)))?;
        stdout.flush()?;
        if next == b"0" {
            return Ok(Outcome::Done);
        }
        cursor.clone_from(next);
    }
    Err(io::Error::other("unexpected reply to SCAN"))
}
