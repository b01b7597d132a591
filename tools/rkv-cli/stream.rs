//! Commands that are answered again and again: MONITOR, SUBSCRIBE, PSUBSCRIBE, KWATCH.
//!
//! Each runs on a connection of its own, in plain RESP2, where messages come as replies do, until
//! the node closes it, or Ctrl-C. `watch` is the kind that goes on elsewhere. Called by `main`.

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use raftkv::client::{Connection, LinkError, Wire};
use raftkv::proto::reply_decoder::Value;
use signal_hook::consts::SIGINT;
use signal_hook::flag;

use super::Outcome;
use super::render::{self, Look, Style};
use crate::connect::connector;

/// How soon Ctrl-C is noticed at a prompt.
const INTERVAL: Duration = Duration::from_millis(100);

/// Whether the command is one of these.
pub fn is_one(args: &[Vec<u8>]) -> bool {
    let names = ["MONITOR", "SUBSCRIBE", "PSUBSCRIBE", "KWATCH"];
    let name = args.first().map(|name| name.to_ascii_uppercase()).unwrap_or_default();
    names.iter().any(|known| name == known.as_bytes())
}

/// Shows what comes, until it ends. `is_prompt`: Ctrl-C ends this and not the program.
pub fn run(
    endpoint: &str,
    timeout: Duration,
    args: &[Vec<u8>],
    look: Look,
    is_prompt: bool,
) -> io::Result<Outcome> {
    let mut connection = match connector().open(endpoint, Wire::Text, timeout) {
        Ok(connection) => connection,
        Err(error) => return fail(endpoint, &error),
    };
    let interrupt = if is_prompt { Some(Interrupt::listen()?) } else { None };
    if look.style == Style::Typed {
        writeln!(io::stderr(), "Reading messages... (Ctrl-C to quit)")?;
    }
    connection.queue(args);
    let sent = connection.flush(Instant::now() + timeout);
    let ended = sent.map_or_else(
        |error| fail(endpoint, &error),
        |()| read(&mut connection, endpoint, args, look, interrupt),
    );
    if let Some(interrupt) = interrupt {
        interrupt.ends_all.store(true, Ordering::Relaxed);
    }
    ended
}

/// What Ctrl-C does: it ends what is being told, and everything where nothing is. The library can't give
/// the signal back once it has had it, so that is arranged once.
struct Interrupt {
    has_come: Arc<AtomicBool>,
    ends_all: Arc<AtomicBool>,
}

impl Interrupt {
    fn listen() -> io::Result<&'static Interrupt> {
        static INTERRUPT: OnceLock<Interrupt> = OnceLock::new();
        let interrupt = match INTERRUPT.get() {
            Some(interrupt) => interrupt,
            None => {
                let (has_come, ends_all) = (Arc::default(), Arc::default());
                flag::register_conditional_default(SIGINT, Arc::clone(&ends_all))?;
                flag::register(SIGINT, Arc::clone(&has_come))?;
                INTERRUPT.get_or_init(|| Interrupt { has_come, ends_all })
            }
        };
        interrupt.has_come.store(false, Ordering::Relaxed);
        interrupt.ends_all.store(false, Ordering::Relaxed);
        Ok(interrupt)
    }

    fn has_come(&self) -> bool {
        self.has_come.load(Ordering::Relaxed)
    }
}

fn read(
    connection: &mut Connection,
    endpoint: &str,
    args: &[Vec<u8>],
    look: Look,
    interrupt: Option<&Interrupt>,
) -> io::Result<Outcome> {
    let mut stdout = io::stdout();
    while !interrupt.is_some_and(Interrupt::has_come) {
        match connection.receive(Instant::now() + INTERVAL) {
            Ok(value) => {
                stdout.write_all(&render::reply(&value, args, look))?;
                stdout.flush()?;
                if matches!(value, Value::Error(_)) {
                    return Ok(Outcome::Failed);
                }
            }
            Err(LinkError::TimedOut) => {}
            Err(error) => return fail(endpoint, &error),
        }
    }
    Ok(Outcome::Done)
}

fn fail(endpoint: &str, error: &LinkError) -> io::Result<Outcome> {
    writeln!(io::stderr(), "rkv-cli: {endpoint}: {error}")?;
    Ok(Outcome::Failed)
}
