//! The user of a connection, and whether that was checked against a current state.

use std::sync::Arc;

use raftkv_config::{PasswordHash, Token};
use raftkv_kv::acl::{DEFAULT, Proof};

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Login {
    /// The default user, as long as that has no password.
    Anonymous,
    /// The credentials of the HTTP request are wrong, those of a login were already revoked, or the
    /// certificate names no user.
    Rejected,
    User(Arc<str>),
}

impl Login {
    pub(crate) fn user(&self) -> &str {
        if let Login::User(name) = self { name } else { DEFAULT }
    }
}

/// Where a connection comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// This machine, over loopback or the Unix socket.
    Local,
    Remote,
    /// Another host, through a proxy in protected mode. That mode applies even if this node's is off.
    RemoteByProxy,
}

/// What shows that a client knows a password.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Secret {
    Password(PasswordHash),
    Token(Token),
}

/// A user's name and a secret. Without a secret, the name is that in the connection's certificate.
pub(crate) type Candidate = (Box<[u8]>, Option<Secret>);

/// The credentials of a connection's last login.
///
/// A login is checked on the node's local state, which may lack an acknowledged change of users. It
/// is checked again after a read barrier. Until then, each read and write is checked against
/// `proof`.
#[derive(Debug, Clone)]
pub(crate) struct Credentials {
    /// In the order in which they are tried. An HTTP token can be read in two ways.
    pub(crate) candidates: Vec<Candidate>,
    /// `None` if the credentials were rejected, or are a certificate, which no change of users can
    /// revoke by itself.
    pub(crate) proof: Option<Proof>,
    pub(crate) confirmation: Confirmation,
}

impl Credentials {
    pub(crate) fn is_certificate(&self) -> bool {
        matches!(self.candidates[..], [(_, None)])
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Confirmation {
    /// No barrier has started since the login.
    Needed,
    /// The barrier with this number, or a later one, must pass.
    Awaits(u64),
    Done,
}
