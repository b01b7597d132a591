//! The log's wrapper that gives a command its database, protocol and user.
//!
//! Permissions are checked again here, so a revocation applies to every write that is ordered after
//! it, whichever node accepted that write.

use crate::kv::acl;
use crate::kv::commands::dispatch::{Executor, Resume, SliceResult};
use crate::kv::commands::{self, Command, Flags, Spec};
use crate::kv::error::CommandError;
use crate::kv::state::scope::Scope;
use crate::proto::args::{Args, push_arg};
use crate::proto::batch::BatchCommand;

const CODE: u16 = 102;

pub(in crate::kv) const INTERNAL: &[Spec] = &[
    Spec::wrapper("scoped|writes", CODE, run),
    Spec::wrapper("scoped|grows", CODE + 1, run).with(Flags::DENYOOM),
];

/// An owned command.
#[derive(Debug, Clone)]
pub struct Owned {
    pub command: &'static Command,
    count: u32,
    bytes: Vec<u8>,
}

impl Owned {
    pub fn new(
        command: &'static Command,
        args: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Owned {
        let mut bytes = Vec::new();
        let count = args.into_iter().map(|arg| push_arg(&mut bytes, arg.as_ref())).count() as u32;
        Owned { command, count, bytes }
    }

    /// `wrapper` around `inner`. Its first argument is the inner code followed by `head`.
    pub fn wrapping(wrapper: &'static Command, head: [&[u8]; 2], inner: BatchCommand<'_>) -> Owned {
        let length = 2 + head[0].len() + head[1].len();
        let bytes = [
            &(length as u32).to_le_bytes()[..],
            &inner.code.to_le_bytes(),
            head[0],
            head[1],
            inner.args.encoded(),
        ]
        .concat();
        Owned { command: wrapper, count: inner.args.len() as u32 + 1, bytes }
    }

    pub fn args(&self) -> Args<'_> {
        Args::new(self.count, &self.bytes)
    }

    pub fn logged(&self) -> BatchCommand<'_> {
        BatchCommand { code: self.command.code, args: self.args() }
    }
}

/// The inverse of [`Owned::wrapping`].
pub fn unwrap(args: Args<'_>) -> Option<(&[u8], BatchCommand<'_>)> {
    let (code, head) = args.get(0)?.split_first_chunk()?;
    Some((head, BatchCommand { code: u16::from_le_bytes(*code), args: args.behind(1) }))
}

/// An empty `user` keeps the enclosing command's user.
pub fn wrap(scope: Scope, user: &str, command: &Command, args: Args<'_>) -> Owned {
    let wrapper = &INTERNAL[usize::from(command.grows(args))].command;
    Owned::wrapping(
        wrapper,
        [&[scope.to_byte()], user.as_bytes()],
        BatchCommand { code: command.code, args },
    )
}

/// The database that a logged command starts in.
#[inline]
pub fn database(command: BatchCommand<'_>) -> u8 {
    let scope = (command.code & !1 == CODE).then(|| unwrap(command.args)?.0.first()).flatten();
    scope.map_or(0, |scope| Scope::from_byte(*scope).database)
}

/// The command inside this wrapper and that of scripts, or `command` itself.
#[inline]
pub fn inner(command: BatchCommand<'_>) -> BatchCommand<'_> {
    let mut command = command;
    while (command.code & !1 == CODE || command.code == crate::kv::script::commands::RESOLVED_CODE)
        && let Some((_, inner)) = unwrap(command.args)
    {
        command = inner;
    }
    command
}

fn run(
    executor: &mut Executor<'_>,
    _: &'static Spec,
    args: Args<'_>,
    resume: &mut Resume,
) -> SliceResult {
    let Some(([scope, user @ ..], inner)) = unwrap(args) else { return Err(CommandError::Syntax) };
    let spec = commands::spec_by_code(inner.code)
        .filter(|_| inner.code & !1 != CODE)
        .ok_or(CommandError::Syntax)?;
    let (scope, store) = (Scope::from_byte(*scope), executor.store());
    if !user.is_empty() {
        let user = store.users().get(user);
        if resume.is_none()
            && let Err(denial) = acl::check(user, store, scope, &spec.command, inner.args)
        {
            return Ok(Some(denial.reply()));
        }
        executor.user = user.cloned();
    }
    let outer = executor.store().enter(scope);
    let reply = executor.run(spec, inner.args, resume);
    executor.store().enter(outer);
    Ok(reply)
}
