//! EXPIRE, TTL and related commands, and the shared parsing of expiry arguments.
//!
//! Deadlines use the cluster clock. Relative times count from the applied entry's timestamp.

use raftkv_base::types::ClusterTime;
use raftkv_commands::data::expiry::{Conditions, Lifetime, Unit, parse_expire, signed};

use crate::commands::first_ttl::admit_deadline;
use crate::dispatch::prelude::*;
use crate::state::store::Store;

pub(crate) const HANDLERS: &[Handler] = &[
    Handler::data("expire", |call, args| expire_in(call, args, Unit::Seconds, "expire")),
    Handler::data("pexpire", |call, args| expire_in(call, args, Unit::Milliseconds, "pexpire")),
    Handler::data("expireat", |call, args| expire_at(call, args, Unit::Seconds, "expireat")),
    Handler::data("pexpireat", |call, args| expire_at(call, args, Unit::Milliseconds, "pexpireat")),
    Handler::data("ttl", |call, args| time_to_live(call, args, |left_ms| (left_ms + 500) / 1000)),
    Handler::data("pttl", |call, args| time_to_live(call, args, |left_ms| left_ms)),
    Handler::data("expiretime", |call, args| {
        expire_time(call, args, |time_ms| (time_ms + 500) / 1000)
    }),
    Handler::data("pexpiretime", |call, args| expire_time(call, args, |time_ms| time_ms)),
    Handler::data("persist", persist),
];

impl Store {
    /// Returns the deadline in cluster time, for a value written at the store's current time.
    pub(crate) fn deadline_of(
        &self,
        lifetime: Lifetime,
        command: &'static str,
    ) -> Result<ClusterTime, CommandError> {
        let deadline = match lifetime {
            Lifetime::For(duration_ms) => signed(self.clock()).checked_add(duration_ms),
            Lifetime::Until(time_ms) => Some(self.cluster_time(time_ms)),
        };
        let deadline = deadline.ok_or(CommandError::InvalidExpire(command))?;
        Ok(ClusterTime(u64::try_from(deadline).unwrap_or(0)))
    }
}

fn expire_in(call: &mut Call<'_>, args: Args<'_>, unit: Unit, command: &'static str) -> Outcome {
    let (duration_ms, conditions) = parse_expire(args, unit, command)?;
    let when = signed(call.store_mut().clock())
        .checked_add(duration_ms)
        .ok_or(CommandError::InvalidExpire(command))?;
    expire(call, args, when, conditions)
}

fn expire_at(call: &mut Call<'_>, args: Args<'_>, unit: Unit, command: &'static str) -> Outcome {
    let (unix_ms, conditions) = parse_expire(args, unit, command)?;
    let when = call.store_mut().cluster_time(unix_ms);
    expire(call, args, when, conditions)
}

/// Sets a key's deadline to `when`, in milliseconds of cluster time.
fn expire(call: &mut Call<'_>, args: Args<'_>, when: i64, conditions: Conditions) -> Outcome {
    let store = call.store_mut();
    let key = args.get(1).unwrap_or_default();
    let Some(item) = store.get_part(key) else {
        return Ok(Reply::Integer(0));
    };
    if !conditions.hold(item.deadline, when) {
        return Ok(Reply::Integer(0));
    }
    // A negative time is in the past too, so clamp it to 0. The store then deletes the key.
    let deadline = ClusterTime(u64::try_from(when).unwrap_or(0));
    admit_deadline(store, &item, deadline)?;
    let done = store.set_deadline(key, Some(deadline));
    Ok(Reply::Integer(i64::from(done)))
}

fn time_to_live(call: &mut Call<'_>, args: Args<'_>, shown: fn(u64) -> u64) -> Outcome {
    let key = args.get(1).unwrap_or_default();
    let Some(item) = call.store().get_part(key) else {
        return Ok(Reply::Integer(-2));
    };
    let Some(deadline) = item.deadline else {
        return Ok(Reply::Integer(-1));
    };
    let left = shown(deadline.0.saturating_sub(call.now().0));
    Ok(Reply::Integer(i64::try_from(left).unwrap_or(i64::MAX)))
}

fn expire_time(call: &mut Call<'_>, args: Args<'_>, shown: fn(u64) -> u64) -> Outcome {
    let item = call.store().get_part(args.get(1).unwrap_or_default());
    Ok(Reply::Integer(match item.map(|item| item.deadline) {
        None => -2,
        Some(None) => -1,
        Some(Some(deadline)) => {
            i64::try_from(shown(call.store().unix_time(deadline))).unwrap_or(i64::MAX)
        }
    }))
}

fn persist(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let store = call.store_mut();
    let key = args.get(1).ok_or(CommandError::WrongArity("persist"))?;
    let expires = store.get_part(key).is_some_and(|item| item.deadline.is_some());
    let done = expires && store.set_deadline(key, None);
    Ok(Reply::Integer(i64::from(done)))
}
