//! The Lua 5.1 interpreter. It keeps compiled scripts, and nothing that a script could observe.
//!
//! The collector runs only in `enforce_limits` and between scripts. That bounds the copying which
//! can happen between two hooks, and keeps it out of the parser (CVE-2025-49844).

mod binary;
mod budget;
mod json;
mod msgpack;
mod patterns;
mod values;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use mlua::chunk::ChunkMode;
use mlua::{
    Function, HookTriggers, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table, Value, VmState,
};

use super::commands::sha1;
use super::host::{Host, Script};
use crate::kv::commands::output::format_double;
use crate::kv::rng::Luck;
use crate::kv::state::scope::SCRIPTS;
use crate::kv::state::store::Store;
use crate::limits;
use crate::proto::args::{Args, push_arg};
use crate::proto::reply::{Reply, escape_echo};

/// The parser cannot be interrupted.
const SOURCE_BYTES: usize = 1024 * 1024;
const HOOK_INSTRUCTIONS: u32 = 64;
const COMPILED_BYTES: usize = 4 * 1024 * 1024;
const GARBAGE_BYTES: usize = 1024 * 1024;
const OUTPUT_LIMIT: &str = "the output limit (15 MiB of writes and replies per log entry)";

struct Interpreter {
    lua: Lua,
    globals: Table,
    run: Function,
    compiled: BTreeMap<String, Compiled>,
    compiled_bytes: usize,
    live_bytes: usize,
}

#[derive(Clone)]
struct Compiled {
    function: Function,
    is_read_only: bool,
    may_grow: bool,
    has_shebang: bool,
}

thread_local! {
    static INTERPRETER: RefCell<Interpreter> = RefCell::new(Interpreter::new().expect("the sandbox loads"));
    /// The heap size at which the hook collects, and the script's limit.
    static HEAP: Cell<(usize, usize)> = const { Cell::new((usize::MAX, usize::MAX)) };
    static RANDOM: RefCell<Luck> = RefCell::new(Luck::new(0));
}

/// `Err` means that the script must have no effect.
pub fn run(host: &mut Host<'_, '_>, script: &Script<'_>) -> Result<Reply, String> {
    INTERPRETER.with_borrow_mut(|interpreter| {
        let result = interpreter.execute(host, script);
        if interpreter.lua.used_memory() > 2 * interpreter.live_bytes + GARBAGE_BYTES {
            interpreter.live_bytes = collect(&interpreter.lua);
        }
        result
    })
}

fn fail<T>(message: impl std::fmt::Display) -> mlua::Result<T> {
    Err(mlua::Error::runtime(message))
}

/// mlua has 8000 slots for the values that Rust holds, and can panic when they run out.
fn check_count(arguments: &MultiValue) -> mlua::Result<()> {
    if arguments.len() > 4096 { fail("more than 4096 values to pack") } else { Ok(()) }
}

fn collect(lua: &Lua) -> usize {
    // A failure to shrink a buffer leaves the heap valid.
    let _ = lua.gc_collect();
    lua.gc_stop();
    lua.used_memory()
}

/// Decoders call this too, because each of their calls into Lua leaves garbage.
fn enforce_limits(lua: &Lua) -> mlua::Result<()> {
    budget::tick()?;
    let (threshold, limit) = HEAP.get();
    if lua.used_memory() > threshold {
        let live = collect(lua);
        HEAP.set((live + limit.saturating_sub(live) / 4, limit));
    }
    Ok(())
}

/// Sets the hook, and restarts its instruction count.
fn start_hook(lua: &Lua) -> mlua::Result<()> {
    lua.set_hook(HookTriggers::new().every_nth_instruction(HOOK_INSTRUCTIONS), |lua, _| {
        enforce_limits(lua)?;
        Ok(VmState::Continue)
    })
}

fn message(error: &mlua::Error) -> String {
    match error {
        mlua::Error::CallbackError { cause, .. } => message(cause),
        mlua::Error::MemoryError(_) => message(&budget::out_of_memory()),
        mlua::Error::RuntimeError(text) | mlua::Error::SyntaxError { message: text, .. } => {
            text.clone()
        }
        other => other.to_string(),
    }
}

fn compile(lua: &Lua, source: &[u8], globals: Table) -> mlua::Result<Function> {
    // Lua 5.1 loads whatever starts with this byte as bytecode.
    if source.len() > SOURCE_BYTES || source.starts_with(b"\x1b") {
        return fail("a script must be at most 1 MiB of source text");
    }
    lua.load(source)
        .set_name("@user_script")
        .set_mode(ChunkMode::Text)
        .set_environment(globals)
        .into_function()
}

/// The functions that sandbox.lua builds on.
fn natives(lua: &Lua) -> mlua::Result<Table> {
    let native = lua.create_table_from([
        ("find", lua.create_function(patterns::find)?),
        ("json_encode", lua.create_function(json::encode)?),
        ("json_decode", lua.create_function(json::decode)?),
        ("msgpack_encode", lua.create_function(msgpack::encode)?),
        ("msgpack_decode", lua.create_function(msgpack::decode)?),
        (
            "sha1",
            lua.create_function(|_, text: LuaString| {
                budget::tick().map(|()| sha1(&text.as_bytes()))
            })?,
        ),
        (
            "compile",
            lua.create_function(|lua, (source, globals): (LuaString, _)| {
                budget::tick().and_then(|()| compile(lua, &source.as_bytes(), globals))
            })?,
        ),
        (
            "tick",
            lua.create_function(|_, bytes: Option<f64>| {
                budget::tick_with(bytes.unwrap_or(0.0) as usize)
            })?,
        ),
        ("message", lua.create_function(|_, value: Value| Ok(value.as_error().map(message)))?),
        (
            "random",
            lua.create_function(|_, ()| {
                Ok((RANDOM.with_borrow(Luck::draw) >> 11) as f64 / (1_u64 << 53) as f64)
            })?,
        ),
        (
            "seed",
            lua.create_function(|_, seed: f64| {
                RANDOM.set(Luck::new(seed.to_bits()));
                Ok(())
            })?,
        ),
        (
            "log",
            lua.create_function(|_, (level, text): (u8, LuaString)| {
                let level = match level {
                    3 => log::Level::Warn,
                    2 => log::Level::Info,
                    _ => log::Level::Debug,
                };
                log::log!(level, "script: {}", escape_echo(&text.as_bytes(), 1024));
                Ok(())
            })?,
        ),
        (
            "line",
            lua.create_function(|lua, ()| {
                let in_script = |level| {
                    lua.inspect_stack(level, |frame| {
                        frame
                            .current_line()
                            .filter(|_| frame.source().source.as_deref() == Some("@user_script"))
                    })?
                };
                Ok((1..12).find_map(in_script))
            })?,
        ),
    ])?;
    native.set(
        "defer_hook",
        lua.create_function(|lua, ()| enforce_limits(lua).and(start_hook(lua)))?,
    )?;
    native.set("null", Value::NULL)?;
    native.set("bit", binary::bit(lua)?)?;
    native.set("struct", binary::structs(lua)?)?;
    Ok(native)
}

impl Interpreter {
    fn new() -> mlua::Result<Interpreter> {
        let lua =
            Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::default())?;
        lua.gc_stop();
        let (globals, run) =
            lua.load(include_str!("sandbox.lua")).set_name("=sandbox").call(natives(&lua)?)?;
        start_hook(&lua)?;
        Ok(Interpreter {
            live_bytes: collect(&lua),
            lua,
            globals,
            run,
            compiled: BTreeMap::new(),
            compiled_bytes: 0,
        })
    }

    fn prepare(&mut self, store: &Store, script: &Script<'_>) -> Result<Compiled, String> {
        if let Some(compiled) = self.compiled.get(&script.digest) {
            return Ok(compiled.clone());
        }
        let source =
            script.source.or(store.internal(SCRIPTS, script.digest.as_bytes())).unwrap_or_default();
        let (flags, body) = split_shebang(source)?;
        let function = compile(&self.lua, body, self.globals.clone()).map_err(|error| {
            format!("ERR Error compiling script (new function): {}", message(&error))
        })?;
        let compiled = Compiled {
            function,
            is_read_only: flags.contains(&"no-writes"),
            may_grow: flags.contains(&"allow-oom"),
            has_shebang: body.len() < source.len(),
        };
        if self.compiled_bytes > COMPILED_BYTES {
            (self.compiled, self.compiled_bytes) = Default::default();
        }
        self.compiled_bytes += source.len().max(4096);
        self.compiled.insert(script.digest.clone(), compiled.clone());
        Ok(compiled)
    }

    fn execute(&mut self, host: &mut Host<'_, '_>, script: &Script<'_>) -> Result<Reply, String> {
        let (store, used) = (host.executor.store(), self.lua.used_memory());
        // The same work whether or not this process has compiled it before.
        store.work().add(8 * script.source.map_or(0, <[u8]>::len) + 8 * limits::LOOKUP_WORK);
        let (compiled, limits) = (self.prepare(store, script)?, store.scripts.limits);
        host.is_read_only |= compiled.is_read_only;
        host.may_grow |= compiled.may_grow;
        // A script that declares its flags is refused before it starts.
        if let Some(refusal) = &store.scripts.refusal
            && compiled.has_shebang
            && script.arguments.is_some()
            && !(host.is_read_only || host.may_grow)
        {
            return Ok(refusal.clone());
        }
        RANDOM.set(Luck::new(host.executor.seed()));
        HEAP.set((used + limits.memory_bytes / 4, used + limits.memory_bytes));
        budget::start(limits);
        let result = self
            .lua
            .set_memory_limit(used + limits.memory_bytes)
            .and_then(|_| self.call(host, script, compiled.function));
        self.lua.set_memory_limit(0).expect("the allocator is mlua's");
        let reply = result
            .unwrap_or_else(|error| values::error(format!("ERR {}", message(&error)).as_bytes()));
        if host.writes.len() + reply.held_bytes() >= host.room {
            budget::exceed(OUTPUT_LIMIT);
        }
        let (spent, exceeded) = budget::finish();
        if limits.clock.is_some() || exceeded.is_some() {
            host.executor.store().work().add(spent.as_nanos() as usize / 2);
        }
        exceeded.map_or(Ok(reply), Err)
    }

    fn call(
        &self,
        host: &mut Host<'_, '_>,
        script: &Script<'_>,
        function: Function,
    ) -> mlua::Result<Reply> {
        let Some(arguments) = script.arguments else {
            return Ok(Reply::bulk(script.digest.as_bytes()));
        };
        let [keys, argv] = arguments.map(|words| {
            let table = self.lua.create_table_with_capacity(words.len(), 0)?;
            words
                .iter()
                .try_for_each(|word| {
                    budget::tick().and_then(|()| table.raw_push(self.lua.create_string(word)?))
                })
                .map(|()| table)
        });
        let (result, has_resp3_booleans): (Value, bool) = self.lua.scope(|scope| {
            let dispatch = scope.create_function_mut(|lua, call| dispatch(lua, host, call))?;
            self.run.call((function, keys?, argv?, dispatch, script.digest.as_str()))
        })?;
        values::Encoder {
            is_resp3: host.executor.store().scope().is_resp3,
            has_resp3_booleans,
            room: host.room,
            out: Vec::new(),
        }
        .finish(&result)
    }
}

/// Runs a command under a protocol version. Without one, only checks its permissions.
/// The `count` arguments are in `table`, if there is one.
fn dispatch(
    lua: &Lua,
    host: &mut Host<'_, '_>,
    (protocol, count, table, mut words): (Option<u8>, u32, Option<Table>, MultiValue),
) -> mlua::Result<Value> {
    let mut encoded = Vec::with_capacity(128);
    if count == 0 {
        return values::tagged(
            lua,
            "err",
            "ERR Please specify at least one argument for this redis lib call",
        );
    }
    for index in 1..=count {
        let word = match &table {
            Some(table) => table.raw_get(index)?,
            None => words.pop_front().unwrap_or_default(),
        };
        match (&word, values::number(&word)) {
            (Value::String(text), _) => push_arg(&mut encoded, &text.as_bytes()),
            (_, Some(number)) => push_arg(&mut encoded, format_double(number).as_bytes()),
            _ => {
                return values::tagged(
                    lua,
                    "err",
                    "ERR Lua redis lib command arguments must be strings or integers",
                );
            }
        }
        if encoded.len() > limits::COMMAND_BYTES {
            return Err(budget::exceed(OUTPUT_LIMIT));
        }
    }
    let args = Args::new(count, &encoded);
    if protocol.is_none() {
        let command = crate::kv::commands::named(args)
            .or_else(|_| fail("Invalid command passed to redis.acl_check_cmd()"))?;
        return Ok(Value::Boolean(command.takes(args.len()) && host.permit(command, args).is_ok()));
    }
    budget::tick()?;
    host.scope.is_resp3 = protocol == Some(3);
    match host.call(args, || budget::tick().is_ok()) {
        Some(reply) if host.writes.len() < host.room => {
            values::from_reply(lua, &reply, host.scope.is_resp3)
        }
        _ => Err(budget::exceed(OUTPUT_LIMIT)),
    }
}

/// Splits `#!lua flags=a,b` from the code, which keeps its line numbers.
fn split_shebang(source: &[u8]) -> Result<(Vec<&str>, &[u8]), String> {
    if !source.starts_with(b"#!") {
        return Ok((Vec::new(), source));
    }
    let (line, body) = source.split_at(
        source.iter().position(|byte| *byte == b'\n').ok_or("ERR Invalid script shebang")?,
    );
    let (mut words, mut flags) =
        (str::from_utf8(line).unwrap_or("#!").split_whitespace(), Vec::new());
    if let Some(engine) = words.next().filter(|engine| *engine != "#!lua") {
        return Err(format!("ERR Unexpected engine in script shebang: {engine}"));
    }
    for word in words {
        flags.extend(
            word.strip_prefix("flags=")
                .ok_or_else(|| format!("ERR Unknown lua shebang option: {word}"))?
                .split(','),
        );
    }
    let known =
        ["", "no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];
    match flags.iter().find(|flag| !known.contains(flag)) {
        Some(flag) => Err(format!("ERR Unexpected flag in script shebang: {flag}")),
        None => Ok((flags, body)),
    }
}
