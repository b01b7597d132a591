//! The user of the commands that name none, in the batch that is being applied.
//!
//! Most batches state the same user as the one before, so its lookup and the check of its login are
//! kept until the name or the users change. Its right to a session is checked once for a run of that
//! session's commands. This is a cache, and no part of the replicated state.

use std::cell::Cell;
use std::sync::Arc;

use raftkv_base::types::SessionId;
use raftkv_proto::reply::Reply;

use super::user::User;

/// The user that a name in the log stands for, if that exists, or else the refusal of its login.
pub(crate) type Decision = Result<Option<Arc<User>>, Reply>;

#[derive(Clone, Default, Debug)]
pub(crate) struct BatchUser {
    /// Empty for an anonymous client.
    name: Vec<u8>,
    pub(crate) decision: Option<Decision>,
    /// The session that the user of this name was last found to own. No batch inherits it, because
    /// the ID of a session that a trial has opened can go to another user.
    pub(crate) session: Cell<Option<SessionId>>,
}

impl BatchUser {
    #[inline]
    pub(crate) fn name(&self) -> &[u8] {
        &self.name
    }

    /// Starts a batch that states this name.
    #[inline]
    pub(crate) fn state(&mut self, name: &[u8]) {
        self.session.set(None);
        if self.name != name {
            (self.name, self.decision) = (name.to_vec(), None);
        }
    }
}
