//! The benchmark matrix. Each family of benchmarks varies one parameter.
//!
//! `bench/instructions.txt` records the expected counts by benchmark name.

/// A command of the workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Command {
    /// SET of a random existing key.
    Set,
    /// Linearizable GET of a random existing key.
    Get,
    /// INCR of a random existing counter.
    Incr,
    /// A script that only returns a number.
    Empty,
    /// A rate limiter's script, on a random existing counter.
    Limiter,
}

impl Command {
    /// The source of its script, if it runs one.
    pub fn script(self) -> Option<&'static str> {
        match self {
            Command::Set | Command::Get | Command::Incr => None,
            Command::Empty => Some("return 1"),
            Command::Limiter => Some(
                "local count = redis.call('INCR', KEYS[1]) \
                 if count == 1 then redis.call('PEXPIRE', KEYS[1], 60000) end \
                 return count <= tonumber(ARGV[1]) and 1 or 0",
            ),
        }
    }
}

/// The parameters of one benchmark.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Row {
    /// The parameter that its family varies.
    pub family: &'static str,
    /// What the clients send.
    pub command: Command,
    /// Active clients, which all send in the same turn.
    pub clients: usize,
    /// Commands that each client sends at once.
    pub pipeline: usize,
    /// Bytes of a value.
    pub value_bytes: usize,
    /// Keys in the store.
    pub keys: u64,
    /// Connected clients that send nothing.
    pub idle: usize,
    /// Nodes of the cluster.
    pub nodes: usize,
    /// If the clients log in, the pattern of the keys that they may use.
    pub key_pattern: Option<&'static str>,
    /// Whether the commands are numbered in a proxy's sessions, as all in a pipeline with writes are.
    pub has_sessions: bool,
}

/// The defaults for the parameters that a family does not vary.
const BASE: Row = Row {
    family: "",
    command: Command::Set,
    clients: 50,
    pipeline: 1,
    value_bytes: 64,
    keys: 1000,
    idle: 0,
    nodes: 3,
    key_pattern: None,
    has_sessions: false,
};

impl Row {
    /// The benchmark's name, without spaces.
    pub fn name(&self) -> String {
        let Row { family, clients, pipeline, value_bytes, keys, idle, nodes, .. } = self;
        let command = format!("{:?}", self.command).to_lowercase();
        let what = match *family {
            "batch" | "password" | "pattern" | "session" | "script" => {
                format!("{clients}x{pipeline}")
            }
            "value" => format!("{value_bytes}"),
            "keys" => format!("{keys}"),
            "idle" => format!("{idle}"),
            "nodes" => format!("{nodes}"),
            other => unreachable!("no family {other}"),
        };
        format!("{family}/{command}/{what}")
    }

    /// Commands that are sent in one step.
    pub fn batch(&self) -> usize {
        self.clients * self.pipeline
    }
}

/// All benchmarks. Those with a million keys or more take minutes to prefill and need `deep`.
pub fn rows(deep: bool) -> Vec<Row> {
    let mut rows = Vec::new();
    for command in [Command::Set, Command::Get, Command::Incr] {
        for (clients, pipeline) in [(1, 1), (10, 1), (50, 1), (256, 1), (50, 16), (50, 64)] {
            rows.push(Row { family: "batch", command, clients, pipeline, ..BASE });
        }
    }
    for command in [Command::Set, Command::Get] {
        for (family, pattern) in [("password", "*"), ("pattern", "bench:*")] {
            rows.push(Row { family, command, pipeline: 16, key_pattern: Some(pattern), ..BASE });
        }
        let (key_pattern, has_sessions) = (Some("bench:*"), true);
        rows.push(Row {
            family: "session",
            command,
            pipeline: 16,
            key_pattern,
            has_sessions,
            ..BASE
        });
        for value_bytes in [16, 256, 1024, 16_384] {
            rows.push(Row { family: "value", command, value_bytes, ..BASE });
        }
        for nodes in [1, 3, 5] {
            rows.push(Row { family: "nodes", command, nodes, ..BASE });
        }
        for idle in [0, 1000, 9950] {
            rows.push(Row { family: "idle", command, idle, ..BASE });
        }
        for keys in [1000, 10_000, 100_000, 1_000_000, 10_000_000] {
            if keys < 1_000_000 || deep {
                // One node is enough: followers do the same work per key.
                rows.push(Row { family: "keys", command, keys, nodes: 1, ..BASE });
            }
        }
    }
    for command in [Command::Empty, Command::Limiter] {
        for clients in [1, 50] {
            rows.push(Row { family: "script", command, clients, nodes: 1, ..BASE });
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_are_unique_and_large_benchmarks_need_deep() {
        let shallow: BTreeSet<String> = rows(false).iter().map(Row::name).collect();
        let deep: BTreeSet<String> = rows(true).iter().map(Row::name).collect();
        assert_eq!(deep.len(), rows(true).len(), "expected counts are keyed by name");
        let added: Vec<&String> = deep.difference(&shallow).collect();
        assert_eq!(added.len(), 4, "{added:?}");
        assert!(added.iter().all(|name| name.ends_with("000000")), "{added:?}");
    }
}
