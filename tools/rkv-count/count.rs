//! Runs one benchmark: starts a cluster, prefills the keys and sends the commands in steps.
//!
//! Every reply is checked, because an instruction count for failed commands is meaningless.

use std::hint::black_box;

use raftkv::client::encode_command;
use raftkv_storage::StorageError;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

use crate::cluster::Cluster;
use crate::matrix::{Command, Row};

/// Steps before the count begins.
const WARM_UP_STEPS: usize = 4;

/// The minimum number of counted commands.
const COMMANDS_MIN: usize = 1000;

/// The minimum number of counted steps.
const STEPS_MIN: usize = 4;

/// Keys per prefill command, and prefill commands per step.
const FILL_KEYS: u64 = 100;
const FILL_COMMANDS: u64 = 100;

struct Load {
    row: Row,
    rng: Xoshiro256PlusPlus,
    value: Vec<u8>,
    /// Each client's session, if the commands are numbered.
    sessions: Vec<String>,
    /// The digest of the script, if the command is one.
    script: Vec<u8>,
}

/// Runs a benchmark and returns the number of commands counted.
///
/// # Errors
/// A storage error.
pub fn run(row: &Row) -> Result<usize, StorageError> {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
    let value = (0..row.value_bytes).map(|_| rng.random_range(b'!'..=b'~')).collect();
    let mut load = Load { row: *row, rng, value, sessions: Vec::new(), script: Vec::new() };
    let mut cluster = Cluster::start(row.nodes)?;
    let clients: Vec<usize> = (0..row.clients).map(|_| cluster.connect()).collect();
    for _ in 0..row.idle {
        cluster.connect();
    }
    load.fill(&mut cluster, clients[0])?;
    if let Some(source) = row.command.script() {
        load.script = load_script(&mut cluster, clients[0], source)?;
    }
    if let Some(pattern) = row.key_pattern {
        require_password(&mut cluster, &clients, pattern)?;
    }
    if row.has_sessions {
        load.sessions = open_sessions(&mut cluster, &clients)?;
    }
    let mut sent = vec![Vec::new(); row.clients];
    let mut answers = vec![Vec::new(); row.clients];
    let steps = STEPS_MIN.max(COMMANDS_MIN.div_ceil(row.batch()));
    for step in 0..WARM_UP_STEPS + steps {
        cluster.is_counting = step >= WARM_UP_STEPS;
        load.make(step, &mut sent);
        cluster.call(&clients, &sent, &mut answers)?;
        answers.iter().for_each(|answer| load.check(answer));
    }
    Ok(steps * row.batch())
}

fn require_password(
    cluster: &mut Cluster,
    clients: &[usize],
    key_pattern: &str,
) -> Result<(), StorageError> {
    let rules = format!("ACL SETUSER default resetkeys ~{key_pattern} resetpass >secret");
    let logins = clients.iter().map(|client| (*client, "AUTH secret"));
    for (client, command) in [(clients[0], &rules[..])].into_iter().chain(logins) {
        let mut answers = [Vec::new()];
        cluster.call(&[client], &[format!("{command}\r\n").into()], &mut answers)?;
        assert_eq!(answers[0], b"+OK\r\n", "{command}");
    }
    Ok(())
}

fn load_script(
    cluster: &mut Cluster,
    client: usize,
    source: &str,
) -> Result<Vec<u8>, StorageError> {
    let (mut sent, mut answers) = (Vec::new(), [Vec::new()]);
    encode_command(&["SCRIPT", "LOAD", source], &mut sent);
    cluster.call(&[client], &[sent], &mut answers)?;
    Ok(answers[0].strip_prefix(b"$40\r\n").expect("the script compiles").trim_ascii().to_vec())
}

fn open_sessions(cluster: &mut Cluster, clients: &[usize]) -> Result<Vec<String>, StorageError> {
    let sent = Vec::from_iter(clients.iter().map(|_| b"PROXY OPEN\r\n".to_vec()));
    let mut answers = vec![Vec::new(); clients.len()];
    cluster.call(clients, &sent, &mut answers)?;
    let id = |answer: &Vec<u8>| String::from_utf8_lossy(&answer[1..]).trim().to_owned();
    Ok(answers.iter().map(id).collect())
}

/// The profiler dumps and resets its counts when this function is called.
#[inline(never)]
pub fn row_ends(name: &str) {
    black_box(name);
}

impl Load {
    /// Sets all keys.
    fn fill(&mut self, cluster: &mut Cluster, client: usize) -> Result<(), StorageError> {
        let mut number = 0;
        let mut answers = [Vec::new()];
        while number < self.row.keys {
            let mut sent = Vec::new();
            let end = self.row.keys.min(number + FILL_KEYS * FILL_COMMANDS);
            while number < end {
                let next = end.min(number + FILL_KEYS);
                let mut args = vec![b"MSET".to_vec()];
                for key in number..next {
                    args.push(self.key(key));
                    args.push(match self.row.command {
                        Command::Incr | Command::Empty | Command::Limiter => b"0".to_vec(),
                        Command::Set | Command::Get => self.value.clone(),
                    });
                }
                encode_command(&args, &mut sent);
                number = next;
            }
            cluster.call(&[client], &[sent], &mut answers)?;
            assert!(answers[0].starts_with(b"+OK\r\n"), "the keys are set");
        }
        Ok(())
    }

    fn key(&self, number: u64) -> Vec<u8> {
        format!("bench:{number:012}").into_bytes()
    }

    /// Generates each client's commands for one step.
    fn make(&mut self, step: usize, sent: &mut [Vec<u8>]) {
        let first = step * self.row.pipeline + 1;
        for (client, bytes) in sent.iter_mut().enumerate() {
            bytes.clear();
            for number in first..first + self.row.pipeline {
                let key = self.rng.random_range(0..self.row.keys);
                let key = self.key(key);
                let command: &[&[u8]] = match self.row.command {
                    Command::Set => &[b"SET", &key, &self.value],
                    Command::Get => &[b"GET", &key],
                    Command::Incr => &[b"INCR", &key],
                    Command::Empty => &[b"EVALSHA", &self.script, b"0"],
                    Command::Limiter => &[b"EVALSHA", &self.script, b"1", &key, b"1000000"],
                };
                let mark =
                    self.sessions.get(client).map(|id| format!("SESSION DO {id} {number} {first}"));
                let prefix = mark.iter().flat_map(|it| it.split(' ')).map(str::as_bytes);
                encode_command(&Vec::from_iter(prefix.chain(command.iter().copied())), bytes);
            }
        }
    }

    fn check(&self, answer: &[u8]) {
        let expected = match self.row.command {
            Command::Set => b"+OK\r\n".repeat(self.row.pipeline),
            Command::Get => {
                let mut one = format!("${}\r\n", self.value.len()).into_bytes();
                one.extend_from_slice(&self.value);
                one.extend_from_slice(b"\r\n");
                one.repeat(self.row.pipeline)
            }
            Command::Incr | Command::Empty | Command::Limiter => {
                let lines = answer.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
                let counts = lines.filter(|line| line.starts_with(b":")).count();
                assert_eq!(counts, self.row.pipeline, "each command is answered by a number");
                return;
            }
        };
        assert!(answer == expected, "{}", String::from_utf8_lossy(answer));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `run` checks every reply itself. This checks its command count for each cluster size.
    #[test]
    fn run_sends_what_it_counts() {
        let cases =
            [(Command::Set, 1), (Command::Get, 3), (Command::Incr, 5), (Command::Limiter, 3)];
        for (command, nodes) in cases {
            let row = Row {
                family: "nodes",
                command,
                clients: 7,
                pipeline: 3,
                value_bytes: 64,
                keys: 250,
                idle: 2,
                nodes,
                key_pattern: (nodes == 3).then_some("bench:*"),
                has_sessions: nodes > 1,
            };
            let commands = run(&row).unwrap();
            assert_eq!(commands % (7 * 3), 0);
            assert!(commands >= COMMANDS_MIN, "{commands}");
        }
    }

    #[test]
    #[should_panic(expected = "-ERR")]
    fn check_rejects_an_error_reply() {
        let mut load = Load {
            row: crate::matrix::rows(false)[0],
            rng: Xoshiro256PlusPlus::seed_from_u64(1),
            value: Vec::new(),
            sessions: Vec::new(),
            script: Vec::new(),
        };
        load.row.pipeline = 1;
        load.check(b"-ERR\r\n");
    }
}
