//! `FCALL` and `FUNCTION`.
//!
//! Only the leader runs a library that is being loaded. It logs the functions that it found as the
//! internal command `function|store`. A call runs the library's top level again and then the
//! function, so no state passes from one call to the next.

use std::collections::BTreeSet;

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_commands::logged::Owned;
use raftkv_commands::script::functions::{LOAD, STORE};
use raftkv_commands::{Scope, glob};
use raftkv_proto::rdb;
use raftkv_proto::rdb::{primitives, tag};
use raftkv_proto::reply::escape_echo;

use super::cache::Change;
use super::drive::{Invocation, Prepared};
use super::host::{Program, Role};
use super::outcome::push_write;
use super::{cache, commands, drive, shebang};
use crate::dispatch::prelude::*;
use crate::dispatch::{Executor, Output};
use crate::state::functions::{Function, Library};
use crate::state::store::Store;

/// The limits on all libraries together. They bound the commands that visit every library.
const FUNCTIONS: usize = 16_384;
const LIBRARIES_BYTES: usize = 32 * 1024 * 1024;

pub(crate) const HANDLERS: &[Handler] = &[
    Handler::data("fcall", call_function),
    Handler::data("fcall_ro", call_function),
    Handler::data("function|load", load),
    Handler::data("function|restore", restore),
    Handler::data("function|delete", delete),
    Handler::data("function|flush", flush),
    Handler::data("function|list", list),
    Handler::data("function|dump", dump),
    Handler::data("function|store", store),
];

fn shown(name: &[u8]) -> String {
    escape_echo(name, limits::ECHO_BYTES)
}

const NO_FUNCTION: &str = "ERR Function not found";

/// The arguments of `FCALL`.
struct FunctionCall<'a> {
    name: &'a [u8],
    is_read_only: bool,
    arguments: (usize, Args<'a>),
}

fn call_function(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let (name, keys) = args.get(1).zip(args.get(2)).ok_or_else(|| call.wrong_arity())?;
    let keys = integer(keys).or(Err("ERR Bad number of keys provided".into()));
    let arguments = keys.and_then(|keys| commands::arguments(args, keys));
    // As in Redis, a missing function is reported first.
    if arguments.is_err() && call.store().command_set().checks_arguments_like_redis() {
        call.require_store()?;
        call.store().function(name).ok_or(NO_FUNCTION)?;
    }
    drive::run(
        call,
        &FunctionCall { name, is_read_only: !call.spec.is_write(), arguments: arguments? },
    )
}

impl Invocation for FunctionCall<'_> {
    fn prepare<'a>(&'a self, store: &'a Store, _: &'a [u8]) -> Result<Prepared<'a>, Reply> {
        let error = |text: &'static str| Reply::Error(text.into());
        store.work().add(self.name.len() + 8 * limits::LOOKUP_WORK);
        let function = store.function(self.name).ok_or(error(NO_FUNCTION))?;
        let names = str::from_utf8(function.flags).unwrap_or_default();
        let mut flags = shebang::Flags::default();
        flags.declare(names).map_err(drive::brief_error)?;
        if self.is_read_only && !flags.is_read_only {
            return Err(error("ERR Can not execute a script with write flag using *_ro command."));
        }
        let program = Program {
            role: Role::Function(function.name),
            digest: function.digest,
            body: shebang::body(function.library.source),
            arguments: Some(self.arguments),
        };
        Ok(Prepared { program, flags, grows: flags.declares_growth() })
    }
}

/// What happens to the existing libraries. The names are logged.
const APPEND: &str = "append";
const REPLACE: &str = "replace";
const FLUSH_FIRST: &str = "flush";

/// The libraries of `FUNCTION LOAD` or `FUNCTION RESTORE`.
struct Loading<'a> {
    /// The sources, or a payload that has them.
    input: &'a [u8],
    is_payload: bool,
    policy: &'static str,
    /// The sources' bodies, as the arguments of a run.
    bodies: std::cell::OnceCell<Owned>,
}

fn load(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[1..];
    let (input, options) = args.split_last().ok_or(SYNTAX)?;
    if let Some(unknown) = options.iter().find(|option| !is(option, REPLACE)) {
        return Err(format!("ERR Unknown option given: {}", shown(unknown)).into());
    }
    commands::check_source(call.store(), input)?;
    shebang::library_name(input).map_err(|problem| format!("{problem:.400}"))?;
    let policy = if options.is_empty() { APPEND } else { REPLACE };
    drive::run(call, &Loading { input, is_payload: false, policy, bodies: Default::default() })
}

fn restore(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    ensure(args.len() <= 4, CommandError::subcommand_syntax(args, "FUNCTION"))?;
    let wanted = args.get(3).unwrap_or(APPEND.as_bytes());
    let policy = [APPEND, REPLACE, FLUSH_FIRST].into_iter().find(|name| is(wanted, name)).ok_or(
        "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
    )?;
    let input = args.get(2).unwrap_or_default();
    drive::run(call, &Loading { input, is_payload: true, policy, bodies: Default::default() })
}

impl Loading<'_> {
    /// The name and the source of each library.
    fn libraries(&self, store: &Store) -> Result<Vec<(String, Vec<u8>)>, String> {
        let named = |source: Vec<u8>| {
            store.work().add(8 * source.len() + limits::LOOKUP_WORK);
            Ok::<_, String>((shebang::library_name(&source)?, source))
        };
        if !self.is_payload {
            return Ok(vec![named(self.input.to_vec())?]);
        }
        let (mut rest, _) = rdb::split_footer(self.input)
            .filter(|_| rdb::is_intact(self.input))
            .ok_or("ERR DUMP payload version or checksum are wrong")?;
        let (mut libraries, mut budget_bytes) = (Vec::new(), LIBRARIES_BYTES);
        while let Some(found) = rest.split_off_first() {
            if *found != tag::LIBRARY {
                return Err("ERR given type is not a function".to_owned());
            }
            let source =
                primitives::string(&mut rest, budget_bytes).map_err(|error| match error {
                    rdb::Error::TooLarge => too_many(),
                    error => format!("ERR can not read data from payload: {error}"),
                })?;
            if libraries.len() == FUNCTIONS {
                return Err(too_many());
            }
            // The decoder does not apply the limit to a string that is encoded as an integer.
            budget_bytes = budget_bytes.saturating_sub(source.len());
            libraries.push(named(source)?);
        }
        Ok(libraries)
    }

    /// The command that stores the libraries, and its reply on success. `found` has an array per
    /// library, with the name, the flags and the description of each function.
    fn command(&self, executor: &Executor<'_>, found: &[Reply]) -> Result<(Owned, Reply), String> {
        fn text(reply: &Reply) -> Option<&[u8]> {
            if let Reply::Bulk(bytes) = reply { Some(bytes) } else { None }
        }
        let spec = TABLE.known(STORE);
        let (mut args, mut reply) = (vec![spec.name.into(), self.policy.into()], Reply::OK);
        for ((name, source), found) in self.libraries(executor.store())?.into_iter().zip(found) {
            let Reply::Array(fields) = found else { continue };
            let functions =
                fields.as_chunks().0.iter().map(|[name, flags, description]| Function {
                    name: text(name).unwrap_or_default(),
                    flags: text(flags).unwrap_or_default(),
                    description: text(description),
                });
            args.push(Library::encode(name.as_bytes(), &source, &functions.collect::<Vec<_>>()));
            if !self.is_payload {
                reply = Reply::Bulk(name.into());
            }
        }
        Ok((Owned::new(spec, args), reply))
    }
}

impl Invocation for Loading<'_> {
    fn prepare<'a>(&'a self, store: &'a Store, _: &'a [u8]) -> Result<Prepared<'a>, Reply> {
        let libraries = self.libraries(store).map_err(drive::brief_error)?;
        let bodies = libraries.iter().map(|(_, source)| shebang::body(source));
        let arguments = Some((0, self.bodies.get_or_init(|| Owned::new(&LOAD, bodies)).args()));
        let program = Program { role: Role::Libraries, digest: b"", body: b"", arguments };
        Ok(Prepared { program, flags: shebang::Flags::default(), grows: true })
    }

    fn finish(
        &self,
        executor: &mut Executor<'_>,
        _: &[u8],
        reply: Reply,
        writes: &mut Vec<u8>,
    ) -> (Change, Reply) {
        let (Reply::Array(found), false) = (&reply, executor.store().scripts.is_stopped()) else {
            return (Change::None, reply);
        };
        let reply = self.command(executor, found).map(|(command, success)| {
            match executor.nested().run(command.spec, command.args(), &mut None) {
                Some(Reply::OK) => {
                    push_write(writes, Scope::default(), STORE, command.args());
                    success
                }
                // Redis quotes a library's name only for FUNCTION LOAD.
                Some(Reply::Error(text)) if self.is_payload => {
                    Reply::Error(text.replace('\'', "").into())
                }
                refusal => refusal.expect("it never pauses"),
            }
        });
        (Change::None, reply.unwrap_or_else(drive::brief_error))
    }
}

fn too_many() -> String {
    let mib = LIBRARIES_BYTES >> 20;
    format!("ERR all libraries together can have at most {FUNCTIONS} functions and {mib} MiB")
}

/// `function|store policy record...`: adds all of the libraries or none.
fn store(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let (store, policy) = (call.store_mut(), args.get(1).unwrap_or_default());
    let new: Vec<_> = args.iter().skip(2).filter_map(Library::decode).collect();
    let (mut names, mut functions) = (BTreeSet::new(), BTreeSet::new());
    for library in &new {
        let exists = is(policy, APPEND) && store.library(library.name).is_some();
        if !names.insert(library.name) || exists {
            return Err(format!("ERR Library '{}' already exists", shown(library.name)).into());
        }
    }
    let stays = |library: &Library<'_>| !is(policy, FLUSH_FIRST) && !names.contains(library.name);
    for function in new.iter().flat_map(|library| library.functions()) {
        let is_taken = store.function(function.name).is_some_and(|other| stays(&other.library));
        if is_taken || !functions.insert(function.name.to_ascii_lowercase()) {
            return Err(format!("ERR Function {} already exists", shown(function.name)).into());
        }
    }
    let (mut count, mut bytes) = (0, 0);
    for library in store.libraries().filter(stays).chain(new.iter().copied()) {
        ensure(
            library.record.len() <= scaled(limits::VALUE_BYTES),
            "ERR a library has at most 8 MiB",
        )?;
        (count, bytes) = (count + library.functions().count(), bytes + library.record.len());
    }
    ensure(count <= FUNCTIONS && bytes <= LIBRARIES_BYTES, too_many())?;
    if is(policy, FLUSH_FIRST) {
        store.remove_libraries();
    }
    names.iter().for_each(|name| _ = store.remove_library(name));
    for library in new {
        store.add_library(library, cache::digest(library.source).as_bytes());
    }
    Ok(Reply::OK)
}

fn delete(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let name = call.operands(args)?[1];
    ensure(call.store_mut().remove_library(name), "ERR Library not found").map(|()| Reply::OK)
}

fn flush(call: &mut Call<'_>, _: Args<'_>) -> Outcome {
    call.store_mut().remove_libraries();
    Ok(Reply::OK)
}

fn list(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let mut rest = &call.operands(args)?[1..];
    let (mut pattern, mut with_code, mut steps) = (None, false, 0);
    while let Some(option) = rest.split_off_first() {
        if is(option, "withcode") && !with_code {
            with_code = true;
        } else if is(option, "libraryname") && pattern.is_none() {
            let given = rest.split_off_first().ok_or("ERR library name argument was not given")?;
            pattern = Some(given.to_ascii_lowercase());
        } else {
            return Err(format!("ERR Unknown argument {}", shown(option)).into());
        }
    }
    let pattern = pattern.unwrap_or(b"*".into());
    glob::check([&pattern[..]].into_iter())?;
    let (store, out) = call.io();
    for library in store.libraries() {
        if glob::matches_counted(&pattern, &library.name.to_ascii_lowercase(), &mut steps) {
            describe(out, library, with_code);
            store.work().add(library.record.len());
        }
    }
    store.work().add(steps);
    Ok(out.array())
}

fn describe(out: &mut Output, library: Library<'_>, with_code: bool) {
    let functions = library.functions().map(|Function { name, flags, description }| {
        let flags = shebang::FLAGS
            .into_iter()
            .filter(|known| flags.split(|byte| *byte == b',').any(|flag| flag == known.as_bytes()));
        Reply::Map(vec![
            (Reply::Word("name"), Reply::bulk(name)),
            (Reply::Word("description"), description.map_or(Reply::Nil, Reply::bulk)),
            (Reply::Word("flags"), Reply::Set(flags.map(Reply::Simple).collect())),
        ])
    });
    let mut fields = vec![
        (Reply::Word("library_name"), Reply::bulk(library.name)),
        (Reply::Word("engine"), Reply::Word("LUA")),
        (Reply::Word("functions"), Reply::Array(functions.collect())),
    ];
    fields.extend(with_code.then(|| (Reply::Word("library_code"), Reply::bulk(library.source))));
    out.push(&Reply::Map(fields));
}

fn dump(call: &mut Call<'_>, _: Args<'_>) -> Outcome {
    let mut body = Vec::new();
    for library in call.store().libraries() {
        body.push(tag::LIBRARY);
        primitives::push_string(&mut body, library.source);
    }
    call.store().work().add(2 * body.len());
    Ok(Reply::Bulk(rdb::payload(body, rdb::version_for(tag::LIBRARY)).into()))
}
