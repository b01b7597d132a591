-- Builds the read-only globals of scripts and of libraries. Returns both, and the functions that
-- run a script, call a function and load libraries.
local native = ...
local error, pcall, rawget, select, type, xpcall = error, pcall, rawget, select, type, xpcall
local concat, sub, find, tick = table.concat, string.sub, string.find, native.tick

local globals, read_only = {}, {}
local READ_ONLY = "Attempt to modify a readonly table"

local function protect(contents)
  local function refuse() error(READ_ONLY, 2) end
  local proxy = {}
  read_only[proxy] = true
  return setmetatable(proxy, {
    __index = contents,
    __newindex = refuse,
    __metatable = next(read_only),
  })
end

local function guarded(mutate)
  return function(target, ...)
    if read_only[target] then error(READ_ONLY, 2) end
    return mutate(target, ...)
  end
end

local environment = protect(globals)

-- Errors ----------------------------------------------------------------------------------------

-- Converts a caught error to text where Redis does. Raises again if a limit is exceeded.
local function caught(problem)
  if type(problem) == "userdata" then problem = native.message(problem) end
  tick(problem == "not enough memory" and math.huge or 0)
  return problem
end

local function after_pcall(ok, ...)
  if ok then return ok, ... end
  local problem = caught((...))
  return false, type(problem) == "table" and rawget(problem, "err") or problem
end

function globals.pcall(...) return after_pcall(pcall(...)) end

-- The real xpcall would run the handler inside the hook, where nothing can stop it.
local function after_xpcall(handler, ok, ...)
  if ok then return ok, ... end
  return false, (select(2, globals.pcall(handler, caught((...)))))
end

function globals.xpcall(body, handler) return after_xpcall(handler, pcall(body)) end

-- Standard library ------------------------------------------------------------------------------

-- The original overflows on extreme indexes (CVE-2025-46817).
function globals.unpack(list, first, last)
  first, last = (first or 1) + 0, (last or #list) + 0
  if first > last then return end
  if not (last - first < 8000 and first >= -2 ^ 31 and last < 2 ^ 31) then
    error("too many results to unpack", 2)
  end
  if last == 2 ^ 31 - 1 then
    local copy = {}
    for index = first, last do copy[index - first] = rawget(list, index) end
    return unpack(copy, 0, last - first)
  end
  -- The arguments count towards Lua's limit of 8000 values.
  if first == 1 and last == #list then return unpack(list) end
  return unpack(list, first, last)
end

function globals.loadstring(source)
  local ok, result = globals.pcall(native.compile, source, environment)
  if ok then return result end
  return nil, result
end

function globals.collectgarbage(option)
  return option == "count" and collectgarbage("count") or 0
end

local insert = table.insert

function table.insert(list, ...)
  if read_only[list] then error(READ_ONLY, 2) end
  if select("#", ...) == 2 and not (... + 0 >= 0 and ... + 0 < 2 ^ 31 and #list < 2 ^ 30) then
    error("bad argument #2 to 'insert' (position out of bounds)", 2)
  end
  return insert(list, ...)
end

-- The original cannot be stopped, and copies byte by byte.
local rep = string.rep

function string.rep(text, count)
  if text == "" or count + 0 < 1 then return "" end
  tick(#(text .. "") * count)
  if count + 0 < 4096 then return rep(text, count) end
  local half = string.rep(text, math.floor(count / 2))
  return half .. half .. rep(text, count % 2)
end

string.dump = nil
getmetatable("").__metatable = protect({})

function math.random(low, high)
  if not low then return native.random() end
  if not high then low, high = 1, low end
  low, high = math.modf(low), math.modf(high)
  if low > high then error("bad argument to 'random' (interval is empty)", 2) end
  return low + math.floor(native.random() * (high - low + 1))
end

math.randomseed = native.seed

-- Redis's libraries -----------------------------------------------------------------------------

local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = "7.4.0", REDIS_VERSION_NUM = 0x070400,
}

local function check(holds, message)
  if not holds then error({ err = "ERR " .. message }) end
end

redis.call, redis.pcall, redis.acl_check_cmd = native.call, native.pcall, native.is_permitted

function redis.status_reply(text)
  return type(text) == "string" and { ok = text } or { err = "ERR wrong number or type of arguments" }
end

function redis.error_reply(text)
  if type(text) ~= "string" then return redis.status_reply() end
  if sub(text, 1, 1) == "-" then text = sub(text, 2) end
  return { err = find(text, " ", 1, true) and text or "ERR " .. text }
end

function redis.sha1hex(...)
  check(select("#", ...) == 1, "wrong number of arguments")
  return native.sha1(... or "")
end

function redis.log(level, ...)
  check(select("#", ...) > 0, "redis.log() requires two arguments or more.")
  check(type(level) == "number" and level >= 0 and level <= 3, "Invalid debug level.")
  local words = { ... }
  for index = 1, select("#", ...) do words[index] = tostring(words[index]) end
  native.log(level, concat(words, " "))
end

function redis.setresp(...)
  check(select("#", ...) == 1, "redis.setresp() requires one argument.")
  local version = ...
  check(version == 2 or version == 3, "RESP version must be 2 or 3.")
  native.set_resp3(version == 3)
end

function redis.replicate_commands() return true end

function redis.set_repl(flags)
  check(flags == redis.REPL_ALL, "Invalid replication flags: every write is replicated")
end

-- cjson's settings: the name, and for each value its default and either its range or its names.
local SWITCH = { [false] = "off", [true] = "on" }
local JSON_SETTINGS = {
  encode_sparse_array = { { false, SWITCH }, { 2, 0, 2 ^ 31 - 1 }, { 10, 0, 2 ^ 31 - 1 } },
  encode_max_depth = { { 1000, 1, 2 ^ 31 - 1 } },
  decode_max_depth = { { 1000, 1, 2 ^ 31 - 1 } },
  encode_number_precision = { { 14, 1, 14 } },
  encode_keep_buffer = { { true, SWITCH } },
  encode_invalid_numbers = { { false, { [false] = "off", [true] = "on", null = "null" } } },
  decode_invalid_numbers = { { true, SWITCH } },
}

local function json_setting(rule, given, position, name)
  local problem = "invalid option '" .. tostring(given) .. "'"
  if type(rule[2]) == "table" then
    for value, text in pairs(rule[2]) do
      if given == value or given == text then return value end
    end
  else
    local number = tonumber(given)
    if number and number >= rule[2] and number < rule[3] + 1 then return math.floor(number) end
    problem = "expected integer between " .. rule[2] .. " and " .. rule[3]
  end
  error("bad argument #" .. position .. " to '" .. name .. "' (" .. problem .. ")", 3)
end

-- Returns an instance. `state.changed` has its settings, unless they are the defaults.
local function new_cjson(state)
  local cjson = { null = native.null, _NAME = "cjson", _VERSION = "2.1.0" }
  function cjson.new() return new_cjson({}) end
  for name, convert in pairs({ encode = native.json_encode, decode = native.json_decode }) do
    cjson[name] = function(...)
      if select("#", ...) ~= 1 then
        error("bad argument #1 to '" .. name .. "' (expected 1 argument)", 2)
      end
      return convert((...), state.changed)
    end
  end
  for name, rules in pairs(JSON_SETTINGS) do
    cjson[name] = function(...)
      if select("#", ...) > #rules then
        error("bad argument #" .. #rules + 1 .. " to '" .. name .. "' (found too many arguments)", 2)
      end
      local changed = state.changed or {}
      state.changed = changed
      local values = changed[name] or {}
      for position, rule in ipairs(rules) do
        local given = select(position, ...)
        if given ~= nil then values[position] = json_setting(rule, given, position, name) end
        if values[position] == nil then values[position] = rule[1] end
      end
      changed[name] = values
      return unpack(values)
    end
  end
  return cjson
end

local json_state = {}
local cjson = new_cjson(json_state)

local cmsgpack = { pack = native.msgpack_encode, unpack = native.msgpack_decode }

function cmsgpack.unpack_limit(bytes, limit, offset)
  if limit == 0 and (offset or 0) == 0 then return cmsgpack.unpack(bytes) end
  return native.msgpack_decode_some(bytes, limit and tonumber(limit) or limit,
    offset and tonumber(offset) or offset)
end

function cmsgpack.unpack_one(bytes, offset) return cmsgpack.unpack_limit(bytes, 1, offset) end

for name, library in pairs({
  bit = native.bit, cjson = cjson, cmsgpack = cmsgpack, math = math, redis = redis, server = redis,
  os = { clock = native.clock }, string = string, struct = native.struct, table = table,
}) do
  globals[name] = protect(library)
end

for _, name in ipairs({
  "_VERSION", "assert", "error", "gcinfo", "getmetatable", "ipairs", "next", "pairs", "rawequal",
  "rawget", "select", "tonumber", "tostring", "type",
}) do
  globals[name] = _G[name]
end

globals._G, globals.rawset, globals.setmetatable = environment, guarded(rawset), guarded(setmetatable)
local STRICT = {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
}
setmetatable(globals, STRICT)

-- Running a script ------------------------------------------------------------------------------

-- The line of the last error, and the library function that was called.
local line, callee

local function note_line(problem)
  -- A tail call leaves no line.
  line = native.line() or callee and native.first_line(callee)
  return problem
end

local function describe(problem)
  problem = caught(problem)
  if type(problem) ~= "table" then return "ERR " .. tostring(problem) end
  return type(rawget(problem, "err")) == "string" and problem.err or "ERR unknown error"
end

local set_reply = native.set_reply

-- `name` is that of a library function, or nil for a script.
local function run(body, name)
  line, callee, json_state.changed = nil, nil, nil
  local ok, result = xpcall(body, note_line)
  globals.KEYS, globals.ARGV, callee = false, false, nil
  if ok then return set_reply(result) end
  local place = name and name .. ", on @user_function:" or native.digest() .. ", on @user_script:"
  return set_reply({ err = describe(result) .. " script: " .. place .. (line or 1) .. "." })
end

local take_arguments = native.take_arguments

local function run_script(script)
  globals.KEYS, globals.ARGV = take_arguments()
  return run(script)
end

-- Libraries -------------------------------------------------------------------------------------

-- Receives the arguments of redis.register_function while a library's top level runs.
local register

local loading_redis = protect(setmetatable({
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3, log = redis.log,
  REDIS_VERSION = redis.REDIS_VERSION, REDIS_VERSION_NUM = redis.REDIS_VERSION_NUM,
  register_function = function(...)
    check(register, "redis.register_function can only be called on FUNCTION LOAD command")
    register(...)
  end,
}, STRICT))
local loading_globals = setmetatable({ redis = loading_redis, server = loading_redis }, STRICT)

-- A library sees only `redis` at its top level, and all globals in its functions.
local library_globals = {}
local library_environment = protect(setmetatable({}, library_globals))

local function run_top_level(library, on_register)
  library_globals.__index, register = loading_globals, on_register
  library()
  library_globals.__index, register = globals, nil
end

-- The call in progress. Closures would hold this too, but each call would have to create them.
local called_library, called_name

local function find_callee(first, callback)
  if type(first) == "table" then first, callback = first.function_name, first.callback end
  if first == called_name then callee = callback end
end

local function call_function()
  run_top_level(called_library, find_callee)
  return callee(take_arguments())
end

local function run_function(library, name)
  globals.KEYS, globals.ARGV, called_library, called_name = nil, nil, library, name
  return run(call_function, name)
end

local ARGUMENT_TYPES = { function_name = "string", callback = "function", description = "string" }

-- Returns the arguments of redis.register_function by name.
local function named_arguments(...)
  local count, first, callback = select("#", ...), ...
  check(count == 1 or count == 2, "wrong number of arguments to redis.register_function")
  if count == 2 then
    check(type(first) == "string", "first argument to redis.register_function must be a string")
    check(type(callback) == "function", "second argument to redis.register_function must be a function")
    return { function_name = first, callback = callback }
  end
  check(type(first) == "table", "calling redis.register_function with a single argument is only "
    .. "applicable to Lua table (representing named arguments).")
  for key, value in pairs(first) do
    if key == "flags" then
      check(type(value) == "table",
        "flags argument to redis.register_function must be a table representing function flags")
      for _, flag in ipairs(value) do check(native.flags[flag], "unknown flag given") end
    else
      local wanted = ARGUMENT_TYPES[key]
      check(wanted, "unknown argument given to redis.register_function")
      check(type(value) == wanted, key .. " argument given to redis.register_function must be a " .. wanted)
    end
  end
  check(first.function_name, "redis.register_function must get a function name argument")
  check(first.callback, "redis.register_function must get a callback argument")
  return first
end

-- Returns the name, the flags and the description of each function, in one list.
local function find_functions(library)
  local found, names = {}, {}
  run_top_level(library, function(...)
    local given = named_arguments(...)
    local name = given.function_name
    check(#name <= native.name_bytes, "a function's name has at most " .. native.name_bytes .. " bytes")
    check(find(name, "^[%w_]+$"), "Library names can only contain letters, numbers, or "
      .. "underscores(_) and must be at least one character long")
    check(not names[name:lower()], "Function already exists in the library")
    local flags = {}
    for index, flag in ipairs(given.flags or flags) do flags[index] = flag end
    names[name:lower()] = true
    found[#found + 1], found[#found + 2], found[#found + 3] =
      name, concat(flags, ","), given.description or false
  end)
  return found
end

-- Returns a list with the functions of each library, or an error's text.
local function load_libraries()
  local libraries, _, sources = {}, take_arguments()
  for index, source in ipairs(sources) do
    local ok, result = pcall(native.compile, source, library_environment, true)
    if not ok then return "ERR Error compiling function: " .. caught(result) end
    ok, result = pcall(find_functions, result)
    if not ok then return "ERR Error registering functions: " .. describe(result) end
    if #result == 0 then return "ERR No functions registered" end
    libraries[index] = result
  end
  return libraries
end

return environment, library_environment, run_script, run_function, load_libraries
