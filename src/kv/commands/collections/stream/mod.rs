//! Streams and consumer groups.

pub(super) mod claims;
mod deletion;
mod entries;
mod groups;
mod info;
pub(super) mod layout;
mod pending;
mod producers;
pub(super) mod reading;

use raftkv_commands::Kind::Stream;

use super::length;
use crate::dispatch::prelude::*;

pub(crate) const HANDLERS: &[Handler] = &[
    Handler::data("xadd", entries::add),
    Handler::data("xtrim", entries::trim),
    Handler::data("xdel", deletion::delete),
    Handler::data("xdelex", |call, args| deletion::delete_each(call, args, false)),
    Handler::data("xackdel", |call, args| deletion::delete_each(call, args, true)),
    Handler::data("xnack", pending::release),
    Handler::data("xcfgset", producers::configure),
    Handler::data("xidmprecord", producers::record),
    Handler::data("xlen", |call, args| length(call, args, Stream)),
    Handler::data("xrange", |call, args| entries::range(call, args, false)),
    Handler::data("xrevrange", |call, args| entries::range(call, args, true)),
    Handler::data("xsetid", entries::set_id),
    Handler::data("xread", reading::run),
    Handler::data("xreadgroup", reading::run),
    Handler::data("xsetpending", pending::set),
    Handler::data("xack", pending::acknowledge),
    Handler::data("xpending", pending::list),
    Handler::data("xclaim", pending::claim),
    Handler::data("xautoclaim", pending::auto_claim),
    Handler::data("xgroup|create", |call, args| groups::position(call, args, true)),
    Handler::data("xgroup|setid", |call, args| groups::position(call, args, false)),
    Handler::data("xgroup|destroy", groups::destroy),
    Handler::data("xgroup|createconsumer", groups::create_consumer),
    Handler::data("xgroup|delconsumer", groups::delete_consumer),
    Handler::data("xinfo|stream", info::stream),
    Handler::data("xinfo|groups", info::groups),
    Handler::data("xinfo|consumers", info::consumers),
];
