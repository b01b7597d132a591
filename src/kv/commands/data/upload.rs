//! Declares the log's commands for uploads; see `proto/upload.rs`.

use crate::kv::dispatch::prelude::*;
use crate::proto::upload::{CODE, GROWS_CODE};

pub(in crate::kv) const INTERNAL: &[Spec] = &[
    Spec::new("upload|writes", -1, Write(CODE, SET_7, refuse)),
    Spec::new("upload|grows", -1, Write(GROWS_CODE, SET_7, refuse)).with(&[Flags::DENYOOM]),
];

/// The state machine applies a step itself, so this sees only one that is malformed or nested.
fn refuse(_: &mut Call<'_>, _: Args<'_>) -> Outcome {
    Err(SYNTAX)
}
