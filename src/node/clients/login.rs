//! The user of a connection, and whether that was checked against a current state.

use std::sync::Arc;

use crate::config::PasswordHash;
use crate::kv::acl::{DEFAULT, Proof};

#[derive(Debug, Clone, PartialEq)]
pub enum Login {
    /// The default user, as long as that has no password.
    Anonymous,
    /// The credentials of the HTTP request are wrong, or those of a login were already revoked.
    Rejected,
    User(Arc<str>),
}

impl Login {
    pub fn user(&self) -> &str {
        if let Login::User(name) = self { name } else { DEFAULT }
    }
}

/// The credentials of a connection's last login.
///
/// A login is checked on the node's local state, which may lack an acknowledged change of users. It
/// is checked again after a read barrier. Until then, each read and write is checked against
/// `proof`.
#[derive(Debug)]
pub struct Credentials {
    /// User names with password hashes, in the order in which they are tried. An HTTP token can be
    /// read in two ways.
    pub candidates: Vec<(Box<[u8]>, PasswordHash)>,
    /// `None` if the credentials were rejected.
    pub proof: Option<Proof>,
    pub confirmation: Confirmation,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Confirmation {
    /// No barrier has started since the login.
    Needed,
    /// The barrier with this number, or a later one, must pass.
    Awaits(u64),
    Done,
}
