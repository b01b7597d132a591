//! Redis ACLs: what each user may do.

mod login;
mod permissions;
mod summary;

pub use login::{ANONYMOUS, Proof};
pub(crate) use login::{check_unnamed, logged_user};
pub(crate) use permissions::is_sentinel_channel;
pub use permissions::{Context, Denial};
pub use raftkv_commands::server::acl::DEFAULT;

pub(crate) use crate::state::user::{CATEGORIES, NO_FILE};
pub use crate::state::user::{RECOVERY, User, Users};
