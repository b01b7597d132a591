//! Asking to be let into a cluster: the connections of a server that was started with `--join`.
//!
//! It knows peer addresses, but not whose they are. Whoever answers either takes it for a member,
//! or says why not; once the membership is known, nobody is asked any more. Part of `peers`.

use std::fmt::Display;

use mio::net::TcpStream;
use mio::{Registry, Token};

use super::Peers;
use crate::event_loop::peer::{Fault, PeerConnection};
use crate::limits;
use crate::sys::sockets;
use crate::tls::Transport;
use crate::types::Instant;

/// An address that is asked.
#[derive(Debug)]
pub(super) struct Ask {
    pub(super) name: String,
    /// The attempt under way, or the connection that came of it.
    slot: Option<usize>,
    retry_at: Instant,
    /// Whether it was logged that nobody answers.
    complained: bool,
}

impl Ask {
    fn complain(&mut self, why: &dyn Display) {
        if !std::mem::replace(&mut self.complained, true) {
            log::warn!("cannot reach a server at {}: {why}; retrying", self.name);
        }
    }
}

impl Peers {
    /// Takes over where this server is to ask; nowhere once it knows the membership.
    pub(in crate::event_loop) fn ask_at(&mut self, names: &[String]) {
        if self.asks.iter().map(|ask| &ask.name).eq(names) {
            return;
        }
        let ask = |name: &String| Ask {
            name: name.clone(),
            slot: None,
            retry_at: Instant::ZERO,
            complained: false,
        };
        self.asks = names.iter().map(ask).collect();
    }

    /// Dials every address that isn't connected and is due.
    pub(super) fn keep_asking(&mut self, registry: &Registry, now: Instant) {
        for place in 0..self.asks.len() {
            let ask = &mut self.asks[place];
            if ask.slot.is_some() || ask.retry_at > now {
                continue;
            }
            let Some(address) = self.names.address(&ask.name, now) else {
                ask.retry_at = now.after(limits::DIAL_RETRY_MAX);
                continue;
            };
            ask.retry_at = now.after(limits::JOIN_RETRY);
            let slot = self.slots.vacant_key();
            let token = Token(self.first_token + slot);
            let connection = TcpStream::connect(address).and_then(|stream| {
                sockets::tune_peer(&stream);
                let mut connection = PeerConnection::to_anyone(
                    Transport::dialled(stream, super::connector(&self.tls), &ask.name)?,
                    now,
                );
                connection.register(registry, token)?;
                Ok(connection)
            });
            match connection {
                Ok(connection) => {
                    self.slots.insert(connection);
                    ask.slot = Some(slot);
                }
                Err(error) => {
                    ask.complain(&error);
                    self.names.in_vain(&ask.name);
                }
            }
        }
    }

    /// When [`keep_asking`](Peers::keep_asking) wants to be called.
    pub(super) fn asking_deadline(&self) -> Instant {
        let due = self.asks.iter().filter(|ask| ask.slot.is_none());
        due.map(|ask| ask.retry_at).min().unwrap_or(Instant::NEVER)
    }

    /// The connection in a slot is gone.
    pub(super) fn stop_asking(&mut self, slot: usize, fault: &Fault, now: Instant) {
        for ask in self.asks.iter_mut().filter(|ask| ask.slot == Some(slot)) {
            // A server that lets nobody in says why, and the node says so.
            if !matches!(fault, Fault::Stranger | Fault::NotAccepted(_) | Fault::Replaced) {
                ask.complain(fault);
            }
            self.names.in_vain(&ask.name);
            ask.slot = None;
            ask.retry_at = now.after(limits::JOIN_RETRY);
        }
    }
}
