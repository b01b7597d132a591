//! A load generator whose clients keep a window of commands in flight and record a history.
//!
//! A client never reconnects. It stops when its connection breaks and records the error.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Instant;

use super::client::{Client, encode};
use super::history::{Action, Operation};

/// What one client saw.
pub struct Outcome {
    pub operations: Vec<Operation>,
    /// Why its connection broke, if it did.
    pub broken: Option<io::Error>,
}

/// A set of running clients.
pub struct Load {
    stop: Arc<AtomicBool>,
    pending_writes: Arc<AtomicUsize>,
    answered: Arc<AtomicUsize>,
    threads: Vec<JoinHandle<Outcome>>,
}

impl Load {
    /// Connects `connections` clients to each of `addresses`. Each keeps `window` commands in
    /// flight. `plan(client, n)` returns that client's nth command.
    pub fn begin<P>(addresses: &[String], connections: usize, window: usize, plan: P) -> Load
    where
        P: Fn(usize, usize) -> Action + Send + Copy + 'static,
    {
        let stop = Arc::new(AtomicBool::new(false));
        let pending_writes = Arc::new(AtomicUsize::new(0));
        let answered = Arc::new(AtomicUsize::new(0));
        let mut threads = Vec::new();
        for number in 0..addresses.len() * connections {
            let address = addresses[number % addresses.len()].clone();
            let client = Client::connect(&address).unwrap();
            let worker = Worker {
                address,
                client,
                window,
                stop: Arc::clone(&stop),
                pending_writes: Arc::clone(&pending_writes),
                answered: Arc::clone(&answered),
                operations: Vec::new(),
                waiting: VecDeque::new(),
            };
            let plan = move |position| plan(number, position);
            threads.push(std::thread::spawn(move || worker.run(plan)));
        }
        Load { stop, pending_writes, answered, threads }
    }

    pub fn pending_writes(&self) -> usize {
        self.pending_writes.load(Ordering::SeqCst)
    }

    /// Commands that were answered so far.
    pub fn answered(&self) -> usize {
        self.answered.load(Ordering::SeqCst)
    }

    /// Whether every client has stopped. Before [`Load::finish`], only a broken connection stops one.
    pub fn has_stopped(&self) -> bool {
        self.threads.iter().all(JoinHandle::is_finished)
    }

    /// Stops sending, waits for in-flight commands and returns each client's history.
    pub fn finish(self) -> Vec<Outcome> {
        self.stop.store(true, Ordering::SeqCst);
        self.threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    }
}

struct Worker {
    address: String,
    client: Client,
    window: usize,
    stop: Arc<AtomicBool>,
    pending_writes: Arc<AtomicUsize>,
    answered: Arc<AtomicUsize>,
    operations: Vec<Operation>,
    /// Positions in `operations` that have no reply yet.
    waiting: VecDeque<usize>,
}

impl Worker {
    fn run(mut self, plan: impl Fn(usize) -> Action) -> Outcome {
        let broken = self.work(plan).err();
        let open = self.waiting.iter().filter(|&&at| self.operations[at].action.writes()).count();
        self.pending_writes.fetch_sub(open, Ordering::SeqCst);
        Outcome { operations: self.operations, broken }
    }

    fn work(&mut self, plan: impl Fn(usize) -> Action) -> io::Result<()> {
        loop {
            let mut bytes = Vec::new();
            while self.waiting.len() < self.window && !self.stop.load(Ordering::SeqCst) {
                let action = plan(self.operations.len());
                let args = action.args();
                let args: Vec<&str> = args.iter().map(String::as_str).collect();
                encode(&args, &mut bytes);
                self.waiting.push_back(self.operations.len());
                self.operations.push(Operation {
                    address: self.address.clone(),
                    action,
                    sent: Instant::now(),
                    done: None,
                });
                self.pending_writes.fetch_add(usize::from(action.writes()), Ordering::SeqCst);
            }
            self.client.send_raw(&bytes)?;
            let Some(&oldest) = self.waiting.front() else {
                return Ok(());
            };
            let reply = self.client.receive()?;
            let operation = &mut self.operations[oldest];
            operation.done = Some((Instant::now(), reply));
            let wrote = usize::from(operation.action.writes());
            self.pending_writes.fetch_sub(wrote, Ordering::SeqCst);
            self.answered.fetch_add(1, Ordering::SeqCst);
            self.waiting.pop_front();
        }
    }
}
