//! Slices multi-key commands by running their plain handler on one chunk of arguments at a time.

use crate::kv::commands::Spec;
use crate::kv::commands::dispatch::{Executor, Progress, Resume, SliceResult};
use crate::kv::error::CommandError;
use crate::limits;
use crate::proto::args::{Args, push_arg};
use crate::proto::reply::Reply;

const _: () = assert!(limits::CHUNK_ARGS.is_multiple_of(2), "a chunk holds whole pairs");

/// Whether the command runs in one piece.
pub fn is_small(executor: &Executor<'_>, args: Args<'_>) -> bool {
    args.len() <= limits::CHUNK_ARGS || executor.is_legacy()
}

/// Runs a command chunk by chunk. Integer replies are summed and arrays are concatenated.
pub fn run(
    executor: &mut Executor<'_>,
    spec: &'static Spec,
    args: Args<'_>,
    resume: &mut Resume,
) -> SliceResult {
    if resume.is_none() && is_small(executor, args) {
        return executor.call(spec, args).map(Some);
    }
    let mut progress = Progress::take(resume);
    let mut rest = progress.rest_of(args.behind(1));
    let mut bytes = Vec::new();
    loop {
        let chunk = rest.first(limits::CHUNK_ARGS).unwrap_or(rest);
        rest = rest.behind(chunk.len());
        bytes.clear();
        push_arg(&mut bytes, spec.command.name.as_bytes());
        bytes.extend_from_slice(chunk.encoded());
        let mut reply = executor.call(spec, Args::new(chunk.len() as u32 + 1, &bytes))?;
        match &mut reply {
            Reply::Integer(count) => progress.total += *count as usize,
            Reply::Array(values) => {
                progress.total += values.iter().map(Reply::held_bytes).sum::<usize>();
                if progress.total > limits::RANGE_REPLY_BYTES {
                    return Err(CommandError::ValuesReply);
                }
                progress.replies.append(values);
            }
            _ => {}
        }
        if rest.is_empty() {
            return Ok(Some(match reply {
                Reply::Integer(_) => Reply::count(progress.total),
                Reply::Array(_) => Reply::Array(progress.replies),
                status => status,
            }));
        }
        if executor.is_spent() {
            return progress.pause(rest, resume);
        }
    }
}
