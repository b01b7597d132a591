//! How permissions differed before command set 4. Entries of those sets are still checked this way,
//! so that every node applies them as the release that logged them did.

use crate::kv::commands::call::is;
use crate::kv::commands::collections::syntax::float;
use crate::kv::commands::{Access, Command};
use crate::proto::args::Args;

/// Whether a logged command was in a category, where that has changed.
pub(super) fn is_in_category(command: &str, category: &str) -> Option<bool> {
    match (command, category) {
        ("publish" | "spublish", "@write") | ("swapdb", "@slow") => Some(true),
        ("sort" | "sort_ro", "@set" | "@sortedset") | ("swapdb", "@fast") => Some(false),
        _ => None,
    }
}

/// The access that a command needed to a key for which it now declares `access`.
pub(super) fn access(command: &Command, args: Args<'_>, access: Access) -> Access {
    let mut options = args.iter().skip(2).take_while(|word| float(word).is_none());
    match (command.name, access) {
        ("xclaim" | "xautoclaim" | "xreadgroup", _) => Access::ReadWrite,
        ("zadd", _) if options.any(|word| is(word, "incr")) => Access::ReadWrite,
        (_, Access::Metadata) => Access::Read,
        _ => access,
    }
}
