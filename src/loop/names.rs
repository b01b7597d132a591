//! What the names of other servers mean at the moment.
//!
//! A lookup may take as long as the resolver is patient, so each has a thread of its own, and the loop
//! sees later what came of it. Where nobody answers at any address of a name it is looked up anew: a
//! container gets another address with each start, and after a power cut the servers may be there before
//! their names are. Called by `peers.rs` and `join.rs`. Never blocks.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::thread;

use crate::limits;
use crate::types::Instant;

/// All names that this server dials.
#[derive(Default, Debug)]
pub(super) struct Names {
    known: BTreeMap<String, Name>,
}

/// Tries at an address where somebody was reached before, one behind the other, until the name's other
/// addresses have their turn: some seconds where it refuses, a minute where nothing comes back.
const PROVEN_TRIES: usize = 60;

type Answer = io::Result<Vec<SocketAddr>>;

#[derive(Default, Debug)]
struct Name {
    /// What it was last looked up to be; the first one is to be dialled.
    addresses: Vec<SocketAddr>,
    /// Whether somebody was reached there: then the others, which may cost a second each, are only tried
    /// after [`PROVEN_TRIES`].
    is_proven: bool,
    /// How often that was in vain since.
    in_vain: usize,
    /// The lookup that is under way.
    answer: Option<Receiver<Answer>>,
    /// When the next one may begin.
    again_at: Instant,
    /// Whether it was logged that there is no address; once for each absence.
    complained: bool,
}

impl Names {
    /// Where to dial `name`, a host and a port. `None` while that isn't known.
    pub fn address(&mut self, name: &str, now: Instant) -> Option<SocketAddr> {
        if let Ok(address) = name.parse() {
            return Some(address);
        }
        if !self.known.contains_key(name) {
            self.known.insert(name.to_owned(), Name::default());
        }
        let known = self.known.get_mut(name).expect("just seen to");
        known.take_answer(name);
        let is_new = known.addresses.is_empty();
        if is_new || known.is_proven && known.in_vain > 0 || known.in_vain >= known.addresses.len()
        {
            known.look_up(name, now);
        }
        known.addresses.first().copied()
    }

    /// Nobody can be reached at the address that was said last.
    pub fn in_vain(&mut self, name: &str) {
        let Some(known) = self.known.get_mut(name).filter(|known| !known.addresses.is_empty())
        else {
            return;
        };
        known.in_vain += 1;
        known.is_proven &= known.in_vain < PROVEN_TRIES;
        if !known.is_proven {
            known.addresses.rotate_left(1);
        }
    }

    /// Who was looked for was reached there. The name may mean something else since.
    pub fn reached(&mut self, name: &str, address: SocketAddr) {
        let Some(known) = self.known.get_mut(name) else {
            return;
        };
        if let Some(place) = known.addresses.iter().position(|one| *one == address) {
            known.addresses.swap(0, place);
            (known.is_proven, known.in_vain) = (true, 0);
        }
    }

    /// Whoever is meant by the name is connected, be it that he has dialled: nobody is looked for.
    pub fn connected(&mut self, name: &str) {
        if let Some(known) = self.known.get_mut(name) {
            known.in_vain = 0;
        }
    }

    /// Forgets all names but these.
    pub fn retain(&mut self, is_named: impl Fn(&str) -> bool) {
        self.known.retain(|name, _| is_named(name));
    }
}

impl Name {
    fn look_up(&mut self, name: &str, now: Instant) {
        if self.answer.is_some() || now < self.again_at {
            return;
        }
        self.again_at = now.after(limits::LOOKUP_RETRY);
        let (sender, answer) = channel();
        let asked = name.to_owned();
        let thread = thread::Builder::new().name("lookup".to_owned()).spawn(move || {
            let found = asked.to_socket_addrs().map(Iterator::collect);
            // Nobody waits any more for a name that was forgotten.
            let _ = sender.send(found);
        });
        match thread {
            Ok(_) => self.answer = Some(answer),
            Err(error) => self.complain(name, &error),
        }
    }

    fn take_answer(&mut self, name: &str) {
        let answer = match self.answer.as_ref().map(Receiver::try_recv) {
            None | Some(Err(TryRecvError::Empty)) => return,
            Some(Ok(answer)) => answer,
            Some(Err(TryRecvError::Disconnected)) => Err(io::Error::other("lookup failed")),
        };
        self.answer = None;
        match answer {
            Ok(addresses) if !addresses.is_empty() => {
                let proven = self.addresses.first().filter(|_| self.is_proven);
                let known = addresses.iter().position(|address| Some(address) == proven);
                self.is_proven = known.is_some();
                self.addresses = addresses;
                self.addresses.swap(0, known.unwrap_or(0));
                self.complained = false;
                self.in_vain = if self.is_proven { self.in_vain } else { 0 };
            }
            Ok(_) => self.complain(name, &io::Error::other("it has no address")),
            // What it meant before is tried on.
            Err(error) => self.complain(name, &error),
        }
    }

    fn complain(&mut self, name: &str, error: &io::Error) {
        if !std::mem::replace(&mut self.complained, true) {
            log::error!("cannot resolve {name}: {error}; retrying");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Asks until there is an answer, or for so long.
    fn wait_for(names: &mut Names, name: &str, now: Instant) -> Option<SocketAddr> {
        for _ in 0..1000 {
            let address = names.address(name, now);
            if address.is_some() || names.known[name].answer.is_none() {
                return address;
            }
            thread::sleep(Duration::from_millis(5));
        }
        panic!("no lookup of {name} ends");
    }

    #[test]
    fn addresses_need_no_lookup() {
        let mut names = Names::default();
        let address = names.address("127.0.0.1:7101", Instant(1));
        assert_eq!(address, Some(SocketAddr::from(([127, 0, 0, 1], 7101))));
        assert!(names.known.is_empty());
    }

    #[test]
    fn a_name_is_looked_up_beside_the_loop() {
        let mut names = Names::default();
        let now = Instant(1);
        assert_eq!(names.address("localhost:7101", now), None, "not yet");
        let address = wait_for(&mut names, "localhost:7101", now).unwrap();
        assert!(address.ip().is_loopback() && address.port() == 7101);
        names.retain(|name| name != "localhost:7101");
        assert!(names.known.is_empty());
    }

    #[test]
    fn a_name_without_an_address_is_looked_up_again_later() {
        let mut names = Names::default();
        // No host of that name: the port alone is wrong, so that nobody is asked.
        let name = "localhost:none";
        let now = Instant(1);
        assert_eq!(wait_for(&mut names, name, now), None);
        assert_eq!(names.address(name, now), None);
        assert!(names.known[name].answer.is_none(), "not at once");
        names.address(name, now.after(limits::LOOKUP_RETRY));
        assert!(names.known[name].answer.is_some());
    }

    #[test]
    fn all_addresses_are_tried_before_the_name_is_looked_up_anew() {
        let mut names = Names::default();
        let (name, now) = ("localhost:7101", Instant(1));
        wait_for(&mut names, name, now).unwrap();
        let (old, other) = ("127.0.0.8:1".parse().unwrap(), "127.0.0.9:1".parse().unwrap());
        names.known.get_mut(name).unwrap().addresses = vec![old, other];
        let later = now.after(limits::LOOKUP_RETRY);

        assert_eq!(names.address(name, later), Some(old));
        names.in_vain(name);
        assert_eq!(names.address(name, later), Some(other));
        assert!(names.known[name].answer.is_none());
        names.in_vain(name);
        assert_eq!(names.address(name, later), Some(old), "what is known is tried meanwhile");
        let mut address = Some(old);
        for _ in 0..1000 {
            if address != Some(old) {
                break;
            }
            thread::sleep(Duration::from_millis(5));
            address = names.address(name, later);
        }
        assert_eq!(
            address.map(|address| address.port()),
            Some(7101),
            "it means something else now"
        );
    }

    #[test]
    fn the_address_where_somebody_was_reached_is_kept_while_the_name_has_it() {
        let (name, now) = ("localhost:7101", Instant(1));
        let mut names = Names::default();
        let proven = wait_for(&mut names, name, now).unwrap();
        let other = "127.0.0.9:1".parse().unwrap();
        // While it was dialled, another address came to stand first.
        names.known.get_mut(name).unwrap().addresses.insert(0, other);
        names.reached(name, proven);
        let mut now = now;
        for _ in 0..3 {
            names.in_vain(name);
            now = now.after(limits::LOOKUP_RETRY);
            assert_eq!(names.address(name, now), Some(proven));
            assert!(names.known[name].answer.is_some(), "it may have moved");
            while names.known[name].answer.is_some() {
                thread::sleep(Duration::from_millis(5));
                assert_eq!(names.address(name, now), Some(proven));
            }
        }
        // It was given up there.
        (0..PROVEN_TRIES).for_each(|_| names.in_vain(name));
        assert!(!names.known[name].is_proven);
        names.reached(name, proven);
        // It has moved: the name has another address now.
        names.known.get_mut(name).unwrap().addresses = vec![other];
        names.in_vain(name);
        now = now.after(limits::LOOKUP_RETRY);
        while names.address(name, now) == Some(other) {
            thread::sleep(Duration::from_millis(5));
        }
        assert!(!names.known[name].is_proven);
    }
}
