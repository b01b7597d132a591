//! The sessions that no connection is using.
//!
//! A connection borrows a session only while it has a numbered command unanswered, so a new
//! connection usually opens none. One session for all connections would make them wait for each
//! other's numbers. A session belongs to the user who opened it, so each user has a pool.

use std::collections::BTreeMap;

use crate::types::{RequestSeq, SessionId};

#[derive(Debug)]
pub(super) struct Session {
    pub id: SessionId,
    /// The number of the next command.
    pub next: RequestSeq,
    /// The lowest number whose reply has not arrived.
    pub awaited: RequestSeq,
    /// The size of the delivered replies that the cluster may still cache.
    pub cached_bytes: usize,
    /// One of its numbers has an unknown outcome, so it must not number another command.
    pub is_retired: bool,
}

impl Session {
    pub fn new(id: SessionId) -> Session {
        let first = RequestSeq(1);
        Session { id, next: first, awaited: first, cached_bytes: 0, is_retired: false }
    }
}

#[derive(Default, Debug)]
pub(super) struct Pool {
    by_user: BTreeMap<Vec<u8>, Vec<Session>>,
}

impl Pool {
    /// Takes the session that was returned last, so that few sessions hold replies.
    pub fn take(&mut self, user: &[u8]) -> Option<Session> {
        self.by_user.get_mut(user)?.pop()
    }

    pub fn put(&mut self, user: &[u8], session: Session) {
        match self.by_user.get_mut(user) {
            Some(sessions) => sessions.push(session),
            None => _ = self.by_user.insert(user.to_vec(), vec![session]),
        }
    }

    pub fn clear(&mut self) {
        self.by_user.clear();
    }

    pub fn len(&self) -> usize {
        self.by_user.values().map(Vec::len).sum()
    }
}
