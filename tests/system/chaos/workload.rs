//! Clients that fail over between nodes and record their requests and replies.
//!
//! Each sends pipelines of SET, GET, CAS, INCR, DEL, MSET and MGET on a few keys with a random
//! timeout. It moves to another node when the connection breaks or the node cannot serve.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

use crate::common::history::Action;
use crate::common::{Client, Reply};

pub const COUNTERS: usize = 2;
/// Keys per generation that only single-key commands use.
pub const SINGLES: usize = 3;
/// Keys per generation that multi-key commands also use, and so are checked together.
pub const JOINED: usize = 2;
/// How long clients use one set of keys. Rotating keys keeps each history short enough to check.
pub const GENERATION: Duration = Duration::from_millis(500);
const CLIENTS_PER_NODE: usize = 2;
const PIPELINE: usize = 8;
/// How long a client waits for a reply before it gives up, in milliseconds.
const TIMEOUT_MS: Range<u64> = 200..2_500;
/// How long a client waits between two pipelines, in milliseconds.
pub const PAUSE_MS: Range<u64> = 0..5;

/// A request, classified by how it is checked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request {
    /// A counter, or a key that is written once.
    Counted(Action),
    /// A command on registers of one generation.
    Searched { generation: u64, args: Vec<String> },
}

impl Request {
    /// The command `line` on registers of a generation.
    pub fn line(generation: u64, line: &str) -> Request {
        Request::Searched { generation, args: line.split(' ').map(str::to_owned).collect() }
    }

    pub fn args(&self) -> Vec<String> {
        match self {
            Request::Counted(action) => action.args(),
            Request::Searched { args, .. } => args.clone(),
        }
    }
}

/// The result of a request, as seen by its client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    Answered(Instant, Reply),
    /// The node replied that the command was definitely not executed.
    NotDone(Instant),
    /// No reply, or a reply that leaves the outcome unknown.
    InDoubt,
}

/// One command of one client.
#[derive(Clone, Debug)]
pub struct Operation {
    /// The node that it was sent to.
    pub address: String,
    pub request: Request,
    pub sent: Instant,
    pub outcome: Outcome,
}

/// What one client saw.
#[derive(Default)]
pub struct ClientHistory {
    /// By connection.
    pub connections: Vec<Vec<Operation>>,
}

/// The name of a register.
pub fn single(generation: u64, number: usize) -> String {
    format!("single:{generation}:{number}")
}

/// The name of a register that is used together with the others of its generation.
pub fn joined(generation: u64, number: usize) -> String {
    format!("joined:{generation}:{number}")
}

/// Sends one pipeline and returns each command's outcome, in order.
pub fn exchange(client: &mut Client, address: &str, request: &[Request]) -> Vec<Operation> {
    let mut bytes = Vec::new();
    for one in request {
        let args = one.args();
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        crate::common::client::encode(&args, &mut bytes);
    }
    let sent = Instant::now();
    let mut connected = client.send_raw(&bytes).is_ok();
    let mut operations = Vec::new();
    for one in request {
        let reply = connected.then(|| client.receive()).and_then(Result::ok);
        connected &= reply.is_some();
        let outcome = reply.map_or(Outcome::InDoubt, |reply| outcome(Instant::now(), reply));
        let address = address.to_owned();
        operations.push(Operation { address, request: one.clone(), sent, outcome });
    }
    operations
}

fn outcome(now: Instant, reply: Reply) -> Outcome {
    match &reply {
        Reply::Error(text) if text.starts_with("CLUSTERDOWN ") => Outcome::NotDone(now),
        Reply::Error(text) if text.starts_with("LOADING ") => Outcome::NotDone(now),
        Reply::Error(text) if text.starts_with("INDOUBT ") => Outcome::InDoubt,
        _ => Outcome::Answered(now, reply),
    }
}

/// A set of running clients, which stop on drop.
pub struct Workload {
    addresses: Arc<Mutex<Vec<String>>>,
    stop: Arc<AtomicBool>,
    answered: Arc<AtomicUsize>,
    threads: Vec<JoinHandle<ClientHistory>>,
}

impl Workload {
    /// Starts several clients per node. Each pauses for `pause_ms` between pipelines.
    pub fn begin(addresses: &[String], pause_ms: Range<u64>, seed: u64) -> Workload {
        let shared = Arc::new(Mutex::new(addresses.to_vec()));
        let stop = Arc::new(AtomicBool::new(false));
        let answered = Arc::new(AtomicUsize::new(0));
        let began = Instant::now();
        let clients = 0..addresses.len() * CLIENTS_PER_NODE;
        let threads = clients.map(|number| {
            let worker = Worker {
                number,
                addresses: Arc::clone(&shared),
                at: addresses[number % addresses.len()].clone(),
                pause_ms: pause_ms.clone(),
                random: Xoshiro256PlusPlus::seed_from_u64(seed ^ (number as u64 + 1)),
                stop: Arc::clone(&stop),
                answered: Arc::clone(&answered),
                began,
                generation: 0,
                written: 0,
                seen: BTreeMap::new(),
                client_history: ClientHistory::default(),
            };
            std::thread::spawn(move || worker.run())
        });
        let threads = threads.collect();
        Workload { addresses: shared, stop, answered, threads }
    }

    /// Sets the addresses that clients choose from when they reconnect.
    pub fn move_to(&self, addresses: &[String]) {
        *self.addresses.lock().unwrap() = addresses.to_vec();
    }

    /// The number of commands executed and answered so far.
    pub fn answered(&self) -> usize {
        self.answered.load(Ordering::SeqCst)
    }

    /// Stops sending, waits for in-flight commands and returns each client's history.
    pub fn finish(mut self) -> Vec<ClientHistory> {
        self.stop.store(true, Ordering::SeqCst);
        self.threads.drain(..).map(|thread| thread.join().unwrap()).collect()
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
    }
}

struct Worker {
    number: usize,
    addresses: Arc<Mutex<Vec<String>>>,
    /// The node that it is connected to.
    at: String,
    pause_ms: Range<u64>,
    random: Xoshiro256PlusPlus,
    stop: Arc<AtomicBool>,
    answered: Arc<AtomicUsize>,
    began: Instant,
    generation: u64,
    /// How many values this client has generated. Each is written once.
    written: u64,
    /// The last value seen in each register of this generation.
    seen: BTreeMap<String, String>,
    client_history: ClientHistory,
}

impl Worker {
    fn run(mut self) -> ClientHistory {
        while !self.stop.load(Ordering::SeqCst) {
            if let Ok(mut client) = Client::connect(&self.at) {
                client.set_timeout(Duration::from_millis(self.random.random_range(TIMEOUT_MS)));
                self.client_history.connections.push(Vec::new());
                self.talk(&mut client);
            }
            let addresses = self.addresses.lock().unwrap().clone();
            self.at = addresses[self.random.random_range(0..addresses.len())].clone();
            std::thread::sleep(Duration::from_millis(self.random.random_range(1..20)));
        }
        self.client_history
    }

    /// Sends pipelines until the connection breaks, or the node cannot serve.
    fn talk(&mut self, client: &mut Client) {
        while !self.stop.load(Ordering::SeqCst) {
            let count = self.random.random_range(1..=PIPELINE);
            self.enter_generation();
            let request: Vec<Request> = (0..count).map(|_| self.draw()).collect();
            let operations = exchange(client, &self.at, &request);
            let mut served = true;
            for operation in &operations {
                match &operation.outcome {
                    Outcome::Answered(_, reply) => {
                        learn(&mut self.seen, &operation.request.args(), reply);
                        self.answered.fetch_add(1, Ordering::SeqCst);
                    }
                    Outcome::NotDone(_) | Outcome::InDoubt => served = false,
                }
            }
            self.client_history
                .connections
                .last_mut()
                .expect("a connection is open")
                .extend(operations);
            if !served {
                return;
            }
            let pause = self.random.random_range(self.pause_ms.clone());
            std::thread::sleep(Duration::from_millis(pause));
        }
    }

    fn enter_generation(&mut self) {
        let generation = (self.began.elapsed().as_millis() / GENERATION.as_millis()) as u64;
        if generation != self.generation {
            self.generation = generation;
            self.seen.clear();
        }
    }

    fn draw(&mut self) -> Request {
        self.written += 1;
        let counter = self.random.random_range(0..COUNTERS);
        match self.random.random_range(0..16) {
            0..=1 => Request::Counted(Action::Increment(counter)),
            2 => Request::Counted(Action::Read(counter)),
            3 => Request::Counted(Action::Put(self.number, self.written as usize)),
            4..=6 => Request::line(self.generation, &self.draw_joined()),
            _ => {
                let number = self.random.random_range(0..SINGLES + JOINED);
                let key = match number.checked_sub(SINGLES) {
                    None => single(self.generation, number),
                    Some(number) => joined(self.generation, number),
                };
                Request::line(self.generation, &self.draw_one(&key))
            }
        }
    }

    fn draw_one(&mut self, key: &str) -> String {
        let value = self.value();
        match self.random.random_range(0..12) {
            0..=2 => format!("SET {key} {value}"),
            3..=6 => format!("GET {key}"),
            7..=9 => {
                let old = self.seen.get(key).map_or("0", String::as_str);
                format!("CAS {key} {old} {value}")
            }
            10 => format!("INCR {key}"),
            _ => format!("DEL {key}"),
        }
    }

    fn draw_joined(&mut self) -> String {
        let keys = (0..JOINED).map(|number| joined(self.generation, number));
        if self.random.random() {
            let keys: Vec<String> = keys.collect();
            return format!("MGET {}", keys.join(" "));
        }
        let value = self.value();
        let pairs: Vec<String> = keys.map(|key| format!("{key} {value}")).collect();
        format!("MSET {}", pairs.join(" "))
    }

    /// A value that no other write uses, followed by a gap for INCR to count into.
    fn value(&self) -> u64 {
        ((self.number as u64 + 1) << 40) + (self.written << 10)
    }
}

/// Records the register values that a reply reveals, so that later CAS commands can succeed.
fn learn(seen: &mut BTreeMap<String, String>, args: &[String], reply: &Reply) {
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let mut know = |key: &str, value: &str| seen.insert(key.to_owned(), value.to_owned());
    match (&args[..], reply) {
        (["GET", key], Reply::Bulk(_)) => drop(know(key, &reply.text())),
        (["INCR", key], Reply::Integer(number)) => drop(know(key, &number.to_string())),
        (["CAS", key, _, new], Reply::Integer(1)) => drop(know(key, new)),
        (["SET", key, value], _) => drop(know(key, value)),
        (["MSET", pairs @ ..], _) => {
            pairs.as_chunks().0.iter().for_each(|[key, value]| drop(know(key, value)));
        }
        (["MGET", keys @ ..], Reply::Array(values)) => {
            for (key, value) in keys.iter().zip(values) {
                know(key, &value.text());
            }
        }
        _ => {}
    }
}
