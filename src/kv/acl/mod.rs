//! Redis ACLs: what each user may do.

mod login;
mod permissions;

pub use crate::kv::state::user::{CATEGORIES, DEFAULT, NO_FILE, RECOVERY, User, Users};
pub use login::{ANONYMOUS, Proof};
pub(in crate::kv) use login::{check_unnamed, logged_user};
pub use permissions::{Context, Denial, is_sentinel_channel};
