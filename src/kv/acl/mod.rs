//! Redis ACLs: what each user may do.

mod anonymous;
mod legacy;
mod permissions;

pub use crate::kv::state::user::{CATEGORIES, DEFAULT, NO_FILE, RECOVERY, User, Users};
pub use anonymous::ANONYMOUS;
pub(in crate::kv) use anonymous::{anonymous_user, check_unnamed};
pub use permissions::{Context, Denial, is_sentinel_channel};
