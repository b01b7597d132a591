-- Builds the read-only globals of scripts. Returns them, and the function that runs a script.
-- The instruction hook cannot interrupt C, so functions that could run long there are replaced.
local native = ...
local error, pcall, rawget, select, type = error, pcall, rawget, select, type
local concat, sub, find, tick = table.concat, string.sub, native.find, native.tick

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
  -- The hook needs stack space, so it must not run until the caller has consumed the values.
  if last - first > 7900 then native.defer_hook() end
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

local insert, sort = table.insert, table.sort

function table.insert(list, ...)
  if read_only[list] then error(READ_ONLY, 2) end
  if select("#", ...) == 2 and not (... + 0 >= 0 and ... + 0 < 2 ^ 31 and #list < 2 ^ 24) then
    error("bad argument #2 to 'insert' (position out of bounds)", 2)
  end
  return insert(list, ...)
end

-- A sparse table can have a huge length, over which these functions would loop in C.
for _, name in ipairs({ "remove", "foreachi" }) do
  local original = table[name]
  table[name] = function(list, ...)
    if #list >= 2 ^ 12 then tick(16 * #list) end
    return original(list, ...)
  end
end

function table.sort(list, less)
  return sort(list, function(a, b)
    if less then return less(a, b) end
    return a < b
  end)
end

local rep = string.rep

function string.rep(text, count)
  if text == "" or count + 0 < 1 then return "" end
  tick(#(text .. "") * count)
  if count + 0 < 4096 then return rep(text, count) end
  local half = string.rep(text, math.floor(count / 2))
  return half .. half .. rep(text, count % 2)
end

for _, name in ipairs({ "upper", "lower", "reverse", "format" }) do
  local original = string[name]
  string[name] = function(...)
    tick()
    return original(...)
  end
end

local function captures(text, first, last, ...)
  if not first then return nil end
  if select("#", ...) == 0 then return sub(text, first, last) end
  return ...
end

function string.match(text, pattern, start) return captures(text, find(text, pattern, start)) end

function string.gmatch(text, pattern)
  local start, length = 1, #(text .. "")
  if sub(pattern, 1, 1) == "^" then pattern = "%" .. pattern end
  local function advance(first, last, ...)
    start = first and math.max(first, last) + 1 or math.huge
    return captures(text, first, last, ...)
  end
  return function()
    if start <= length + 1 then return advance(find(text, pattern, start)) end
  end
end

local function replacement(rule, whole, ...)
  if type(rule) == "function" then return rule(...) or whole end
  if type(rule) == "table" then return rule[...] or whole end
  if not find(rule, "%", 1, true) then return rule end
  local values = { [0] = whole, ... }
  return (string.gsub(rule, "%%(.)", function(name)
    return not tonumber(name) and name or values[name + 0] or error("invalid capture index")
  end))
end

function string.gsub(text, pattern, rule, limit)
  local parts, count, copied, start, length = {}, 0, 0, 1, #(text .. "")
  limit = math.min(limit or math.huge, sub(pattern, 1, 1) == "^" and 1 or math.huge)
  local function replace(first, last, ...)
    if not first then return false end
    parts[#parts + 1] = sub(text, copied + 1, first - 1)
    parts[#parts + 1] = replacement(rule, sub(text, first, last), captures(text, first, last, ...))
    copied, start = last, math.max(first, last) + 1
    return true
  end
  while count < limit and start <= length + 1 and replace(find(text, pattern, start)) do
    count = count + 1
  end
  return concat(parts) .. sub(text, copied + 1), count
end

string.find, string.gfind, string.dump = find, string.gmatch, nil
getmetatable("").__metatable = protect({})

function math.random(low, high)
  if not low then return native.random() end
  if not high then low, high = 1, low end
  low, high = math.floor(low), math.floor(high)
  if low > high then error("bad argument to 'random' (interval is empty)", 2) end
  return low + math.floor(native.random() * (high - low + 1))
end

math.randomseed = native.seed

-- Redis's libraries -----------------------------------------------------------------------------

local dispatch, protocol, json_options

local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = "7.4.0", REDIS_VERSION_NUM = 0x070400,
}

local function check(holds, message)
  if not holds then error({ err = "ERR " .. message }) end
end

-- Rust can hold only some thousand Lua values at once, so long commands are passed in a table.
local function send(version, ...)
  local count = select("#", ...)
  if count > 256 then return dispatch(version, count, { ... }) end
  return dispatch(version, count, nil, ...)
end

function redis.pcall(...) return send(protocol, ...) end

function redis.call(...)
  local reply = send(protocol, ...)
  if type(reply) == "table" and reply.err then error(reply) end
  return reply
end

function redis.acl_check_cmd(...) return send(nil, ...) end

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

function redis.setresp(version)
  check(version == 2 or version == 3, "RESP version must be 2 or 3.")
  protocol = version
end

function redis.replicate_commands() return true end

function redis.set_repl(flags)
  check(flags == redis.REPL_ALL, "Invalid replication flags: every write is replicated")
end

local cjson = { null = native.null }

function cjson.encode(value)
  local options = json_options or {}
  return native.json_encode(value, options.encode_max_depth, options.encode_invalid_numbers)
end

function cjson.decode(text)
  return native.json_decode(text, json_options and json_options.decode_max_depth)
end

for name in string.gmatch("encode_max_depth decode_max_depth encode_invalid_numbers", "%S+") do
  cjson[name] = function(value)
    json_options = json_options or {}
    json_options[name] = value
  end
end

function cjson.encode_keep_buffer() end

local cmsgpack = { pack = native.msgpack_encode }

function cmsgpack.unpack(bytes) return select(2, native.msgpack_decode(bytes)) end

function cmsgpack.unpack_limit(bytes, limit, offset)
  if limit == 0 and (offset or 0) == 0 then return cmsgpack.unpack(bytes) end
  return native.msgpack_decode(bytes, limit, offset)
end

function cmsgpack.unpack_one(bytes, offset) return native.msgpack_decode(bytes, 1, offset) end

for name, library in pairs({
  bit = native.bit, cjson = cjson, cmsgpack = cmsgpack, math = math, redis = redis, server = redis,
  string = string, struct = native.struct, table = table,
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
setmetatable(globals, {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
})

-- Running a script ------------------------------------------------------------------------------

local line

local function note_line(problem)
  line = native.line()
  return problem
end

return environment, function(script, keys, argv, host, digest)
  globals.KEYS, globals.ARGV, dispatch, protocol, json_options, line = keys, argv, host, 2, nil, nil
  local ok, result = xpcall(script, note_line)
  globals.KEYS, globals.ARGV = false, false
  if not ok then
    result = caught(result)
    if type(result) ~= "table" then result = { err = "ERR " .. tostring(result) } end
    local text = type(rawget(result, "err")) == "string" and result.err or "ERR unknown error"
    result = { err = text .. " script: " .. digest .. ", on @user_script:" .. (line or 1) .. "." }
  end
  return result, protocol == 3
end
