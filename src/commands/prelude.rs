//! The imports that a file which declares commands usually needs.

pub(crate) use raftkv_base::types::CommandSet;
pub(crate) use raftkv_proto::args::Args;

pub(crate) use crate::Execution::{Container, Local, Node, Read, Write};
pub(crate) use crate::args::{ArgSlice, at_least, counted_keys, ensure, integer, is, operand};
pub(crate) use crate::error::CommandError;
pub(crate) use crate::{
    Access, Expansion, Flags, Group, Keys, Outcome, SYNTAX, Spec, Stop, StoreView, Target, Trait,
    Visitor, help,
};

/// The command set of release 0.1.0.
pub(crate) const SET_1: CommandSet = CommandSet::FIRST;
/// The command set that added collections, scripts, databases and users.
pub(crate) const SET_3: CommandSet = CommandSet::THIRD;
/// The command set of release 0.3.0.
pub(crate) const SET_4: CommandSet = CommandSet::FOURTH;
/// The command set of release 0.4.0.
pub(crate) const SET_5: CommandSet = CommandSet::FIFTH;
/// The command set of release 0.5.0.
pub(crate) const SET_6: CommandSet = CommandSet::SIXTH;
/// The command set of release 0.6.0.
pub(crate) const SET_7: CommandSet = CommandSet::SEVENTH;
pub(crate) const SET_8: CommandSet = CommandSet::EIGHTH;
pub(crate) const SET_10: CommandSet = CommandSet::TENTH;
