//! Redis ACLs: what each user may do.

mod legacy;
mod permissions;

pub use crate::kv::state::user::{CATEGORIES, DEFAULT, NO_FILE, RECOVERY, User, Users};
pub use permissions::{Context, Denial, is_sentinel_channel};
