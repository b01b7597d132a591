//! Redis ACLs: the replicated users, and what each of them may do.

mod legacy;
mod permissions;
mod user;

pub use permissions::{Denial, check};
pub use user::{CATEGORIES, DEFAULT, NO_FILE, RECOVERY, User, Users};
