//! Who may use etcd's key space.
//!
//! Rules such as `~* +@all` were written for Redis's keys, so they must not open this key space too.
//! Every user except `default` needs a rule that names `etcd`. The keys are inside a message, so the
//! handlers check them, after the usual check of the command.

use raftkv_etcd::{KeyRange, Status};

use super::require;
use crate::acl::User;
use crate::dispatch::prelude::*;
use crate::state::store::Store;

pub(super) fn check(call: &Call<'_>, allows: impl FnMut(&User) -> bool) -> Outcome<()> {
    let is_checked = call.user.as_ref().filter(|_| !call.job.is_resumed);
    require(is_checked.is_none_or(|user| user.may_use_etcd(call.spec, allows)), Status::DENIED)
}

pub fn covers(rules: &User, range: &KeyRange, access: Access) -> bool {
    let target = match range.is_one_key() {
        true => Target::Key(&range.start),
        false => Target::Range(&range.start, range.end().map_or(&[], |end| end)),
    };
    rules.may_access(target, access)
}

/// Whether the rules cover every key of a lease. It skips the keys under a prefix that they cover.
pub(super) fn covers_lease(rules: &User, store: &Store, id: i64, access: Access) -> bool {
    let mut start = Vec::new();
    while let Some(key) = store.etcd_lease_keys(id, &start).next() {
        if !rules.may_access(Target::Key(key), access) {
            return false;
        }
        let mut prefixes = rules.keys.iter().filter_map(|pattern| pattern.prefix());
        let covered =
            prefixes.find(|it| key.starts_with(it) && rules.may_access(Target::Prefix(it), access));
        start = match covered.map(KeyRange::of_prefix).as_ref().map(KeyRange::end) {
            Some(None) => return true,
            Some(Some(end)) => end.to_vec(),
            None => [key, &[0]].concat(),
        };
    }
    true
}
