//! The Lua 5.1 interpreter. It keeps compiled scripts, and nothing that a script could observe.

mod binary;
mod budget;
mod builder;
mod calls;
mod json;
mod msgpack;
mod random;
mod reply;
mod run;
mod values;

use std::collections::BTreeMap;
use std::rc::Rc;

use mlua::chunk::ChunkMode;
use mlua::{Function, Lua, LuaOptions, LuaString, StdLib, Table, Value};
use raftkv_proto::reply::{Reply, escape_echo};
use random::Random;
use run::Shared;
pub(crate) use run::{Event, Run, Ticket};

use super::cache::{Digest, SHA1};
use super::host::{Role, Script};
use super::{Halt, shebang};
use crate::fiber::native;

const SOURCE_BYTES: usize = 1024 * 1024;
const HOOK_INSTRUCTIONS: u16 = 256;
const COMPILED_BYTES: usize = 16 * 1024 * 1024;
/// Garbage that may stay after a script.
const GARBAGE_BYTES: usize = 1024 * 1024;

/// The values that Lua's stack holds for one call. In Redis this limits the results of a function,
/// and the nesting of JSON and MessagePack.
const STACK_VALUES: usize = 8000;

/// The chunk names of scripts and of libraries.
const CHUNKS: [&str; 2] = ["@user_script", "@user_function"];

/// What sandbox.lua returns.
struct Sandbox {
    /// The globals of scripts and of libraries.
    environments: [Table; 2],
    run_script: Function,
    run_function: Function,
    load_libraries: Function,
}

struct Interpreter {
    lua: Lua,
    /// The thread on which all scripts run.
    thread: Rc<mlua::Thread>,
    sandbox: Sandbox,
    compiled: BTreeMap<Digest, Function>,
    compiled_bytes: usize,
    live_bytes: usize,
    has_hook: bool,
}

/// A [`Script`] that owns its data.
struct Job {
    digest: Digest,
    /// The function to call, if the code is a library.
    callee: Option<Vec<u8>>,
    is_loading: bool,
    /// The source, if this interpreter has not compiled it.
    function: Result<Function, Vec<u8>>,
    /// The number of keys, the number of all arguments, and their encoding.
    arguments: Option<(usize, u32, Vec<u8>)>,
    counts_steps: bool,
}

fn fail<T>(message: impl std::fmt::Display) -> mlua::Result<T> {
    Err(mlua::Error::runtime(message))
}

/// For loops in Rust that allocate Lua values.
fn enforce_limits(lua: &Lua) -> mlua::Result<()> {
    budget::tick().and_then(|()| budget::check_heap(&Shared::current(), lua))
}

fn message(error: &mlua::Error) -> String {
    match error {
        mlua::Error::CallbackError { cause, .. } => message(cause),
        mlua::Error::MemoryError(_) => message(&budget::exceed(Halt::Memory)),
        mlua::Error::RuntimeError(text) | mlua::Error::SyntaxError { message: text, .. } => {
            text.clone()
        }
        other => other.to_string(),
    }
}

fn compile(lua: &Lua, source: &[u8], globals: Table, is_library: bool) -> mlua::Result<Function> {
    // Lua 5.1 loads whatever starts with this byte as bytecode.
    if source.len() > SOURCE_BYTES || source.starts_with(b"\x1b") {
        return fail("a script must be at most 1 MiB of source text");
    }
    // The collector must not run inside the parser (CVE-2025-49844).
    lua.gc_stop();
    let chunk =
        lua.load(source).set_name(CHUNKS[usize::from(is_library)]).set_mode(ChunkMode::Text);
    let function = chunk.set_environment(globals).into_function();
    lua.gc_restart();
    function
}

/// The functions that sandbox.lua builds on.
fn natives(lua: &Lua) -> mlua::Result<Table> {
    let native = lua.create_table_from([
        ("take_arguments", native::function::<calls::TakeArguments>(lua)?),
        ("set_reply", native::function::<reply::SetReply>(lua)?),
        ("call", native::function::<calls::Call<true>>(lua)?),
        ("pcall", native::function::<calls::Call<false>>(lua)?),
        ("is_permitted", native::function::<calls::IsPermitted>(lua)?),
        (
            "set_resp3",
            lua.create_function(|_, is_resp3| {
                Shared::current().is_resp3.set(is_resp3);
                Ok(())
            })?,
        ),
        ("json_encode", lua.create_function(json::encode)?),
        ("json_decode", lua.create_function(json::decode)?),
        ("msgpack_encode", lua.create_function(msgpack::encode)?),
        ("msgpack_decode", native::function::<msgpack::Decode<false>>(lua)?),
        ("msgpack_decode_some", native::function::<msgpack::Decode<true>>(lua)?),
        (
            "sha1",
            lua.create_function(|_, text: LuaString| {
                let mut hash = ring::digest::Context::new(SHA1);
                for chunk in text.as_bytes().chunks(4096) {
                    budget::tick()?;
                    hash.update(chunk);
                }
                Ok(hex::encode(hash.finish()))
            })?,
        ),
        (
            "compile",
            lua.create_function(|lua, (source, globals, is_library): (LuaString, _, _)| {
                budget::tick().and_then(|()| compile(lua, &source.as_bytes(), globals, is_library))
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
                Ok(Shared::current().random.borrow_mut().as_mut().map_or(0.0, Random::draw))
            })?,
        ),
        (
            "seed",
            lua.create_function(|_, seed: f64| {
                Shared::current().random.replace(Some(Random::seeded(seed)));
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
                        frame.current_line().filter(|_| {
                            frame.source().source.is_some_and(|name| CHUNKS.contains(&&*name))
                        })
                    })?
                };
                Ok((1..12).find_map(in_script))
            })?,
        ),
    ])?;
    native.set("first_line", lua.create_function(|_, of: Function| Ok(of.info().line_defined))?)?;
    native.set(
        "clock",
        lua.create_function(|_, ()| Ok(Shared::current().time.get().as_secs_f64()))?,
    )?;
    native.set(
        "digest",
        lua.create_function(|lua, ()| lua.create_string(Shared::current().digest.take()))?,
    )?;
    native.set("null", Value::NULL)?;
    native.set("flags", lua.create_table_from(shebang::FLAGS.map(|name| (name, true)))?)?;
    native.set("name_bytes", shebang::NAME_BYTES)?;
    native.set("bit", binary::bit(lua)?)?;
    native.set("struct", binary::structs(lua)?)?;
    Ok(native)
}

impl Interpreter {
    fn new() -> mlua::Result<Interpreter> {
        let lua =
            Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::default())?;
        let (scripts, libraries, run_script, run_function, load_libraries) =
            lua.load(include_str!("sandbox.lua")).set_name("=sandbox").call(natives(&lua)?)?;
        Ok(Interpreter {
            live_bytes: budget::collect(&lua),
            thread: Rc::new(lua.current_thread()),
            lua,
            sandbox: Sandbox {
                environments: [scripts, libraries],
                run_script,
                run_function,
                load_libraries,
            },
            compiled: BTreeMap::new(),
            compiled_bytes: 0,
            has_hook: false,
        })
    }

    fn job(&self, script: &Script<'_>) -> Job {
        let program = &script.program;
        // A library's source has `name=`, so it is never a valid script with the same digest.
        let compiled = match program.role {
            Role::Libraries => Some(&self.sandbox.load_libraries),
            _ => self.compiled.get(program.digest),
        };
        Job {
            digest: program.digest.into(),
            callee: if let Role::Function(name) = program.role { Some(name.into()) } else { None },
            is_loading: matches!(program.role, Role::Libraries),
            function: compiled.cloned().ok_or_else(|| program.body.to_vec()),
            arguments: program
                .arguments
                .map(|(keys, args)| (keys, args.len() as u32, args.encoded().to_vec())),
            counts_steps: script.counts_steps,
        }
    }

    /// Runs on a fiber.
    fn execute(&mut self, mut job: Job) -> Result<Reply, String> {
        let shared = Shared::current();
        // An abandoned script leaves its garbage to the next one.
        self.release_garbage();
        let result = self.function(&mut job).map(|function| {
            let (used, limit) = (self.lua.used_memory(), shared.memory_bytes.get());
            shared.heap_limit.set(used + limit);
            shared.collect_at.set(used + limit / 4);
            let result = self.call(&shared, &mut job, function);
            self.lua.set_memory_limit(0).expect("the allocator is mlua's");
            result.unwrap_or_else(|e| values::error(format!("ERR {}", message(&e)).as_bytes()))
        });
        if !shared.is_abandoned.get() {
            self.release_garbage();
        }
        result
    }

    #[inline]
    fn release_garbage(&mut self) {
        if self.lua.used_memory() > 3 * self.live_bytes + GARBAGE_BYTES {
            // Each cycle halves Lua's string table and its concatenation buffer.
            let mut before = usize::MAX;
            self.live_bytes = budget::collect(&self.lua);
            while self.live_bytes + GARBAGE_BYTES < before {
                before = std::mem::replace(&mut self.live_bytes, budget::collect(&self.lua));
            }
        }
    }

    fn function(&mut self, job: &mut Job) -> Result<Function, String> {
        let source = match std::mem::replace(&mut job.function, Err(Vec::new())) {
            Ok(function) => return Ok(function),
            Err(source) => source,
        };
        let is_library = job.callee.is_some();
        let globals = self.sandbox.environments[usize::from(is_library)].clone();
        let function = compile(&self.lua, &source, globals, is_library).map_err(|error| {
            format!("ERR Error compiling script (new function): {}", message(&error))
        })?;
        if self.compiled_bytes > COMPILED_BYTES {
            (self.compiled, self.compiled_bytes) = Default::default();
        }
        // At most 2,048 functions, however short their sources are.
        self.compiled_bytes += source.len().max(COMPILED_BYTES / 2048);
        self.compiled.insert(job.digest.clone(), function.clone());
        Ok(function)
    }

    fn call(&mut self, shared: &Shared, job: &mut Job, function: Function) -> mlua::Result<Reply> {
        let Some(arguments) = job.arguments.take() else {
            return Ok(Reply::bulk(&job.digest));
        };
        if !std::mem::replace(&mut self.has_hook, true) || job.counts_steps {
            native::set_hook::<budget::Hook>(&self.thread, HOOK_INSTRUCTIONS);
        }
        shared.arguments.set(arguments);
        shared.digest.set(std::mem::take(&mut job.digest));
        let callee = job.callee.as_ref().map(|name| self.lua.create_string(name)).transpose()?;
        self.lua.set_memory_limit(shared.heap_limit.get())?;
        match callee {
            _ if job.is_loading => {
                let result = function.call(())?;
                self.lua.set_memory_limit(0)?;
                return values::registrations(&result, shared.budget_bytes.get());
            }
            Some(name) => self.sandbox.run_function.call::<()>((function, name))?,
            None => self.sandbox.run_script.call::<()>(function)?,
        }
        Ok(shared.reply.take().expect("the sandbox sets the reply or fails"))
    }
}
