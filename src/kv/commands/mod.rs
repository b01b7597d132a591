//! The commands. Each is declared once, as a [`Spec`] beside its handler in `data` or `server`.

pub(crate) mod call;
pub(crate) mod collections;
mod command;
pub(crate) mod data;
pub(crate) mod dispatch;
pub mod introspection;
pub mod manual;
pub(crate) mod output;
pub(crate) mod server;
mod spec;
mod table;
pub mod versions;

use command::ROW;
pub use command::{
    Check, Command, Flags, Group, Handler, Keys, NEVER_LOGGED, ReadContext, WriteContext,
};
pub use server::local::ConnectionCommand;
pub(crate) use server::local::Extension;
use spec::commands_of;
pub(crate) use spec::{Access, Spec, Target, Visitor};
pub(in crate::kv) use table::full_name;
pub use table::{CODE_LIMIT, all, by_code, lookup, named, resolve};
pub(crate) use table::{extension, spec_by_code, visit_targets};
