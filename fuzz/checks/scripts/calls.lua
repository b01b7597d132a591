-- Calls the functions that the bytes of ARGV[1] select, with arguments that they select too. Returns
-- the names of those that have succeeded, and the last result.
local NAMES = {
  "assert", "collectgarbage", "error", "gcinfo", "getmetatable", "ipairs", "loadstring", "next",
  "pairs", "pcall", "rawequal", "rawget", "rawset", "select", "setmetatable", "tonumber",
  "tostring", "type", "unpack", "xpcall", "os.clock",
  "string.byte", "string.char", "string.find", "string.format", "string.gfind", "string.gmatch",
  "string.gsub", "string.len", "string.lower", "string.match", "string.rep", "string.reverse",
  "string.sub", "string.upper",
  "table.concat", "table.foreach", "table.foreachi", "table.getn", "table.insert", "table.maxn",
  "table.remove", "table.setn", "table.sort",
  "math.abs", "math.acos", "math.asin", "math.atan", "math.atan2", "math.ceil", "math.cos",
  "math.cosh", "math.deg", "math.exp", "math.floor", "math.fmod", "math.frexp", "math.ldexp",
  "math.log", "math.log10", "math.max", "math.min", "math.mod", "math.modf", "math.pow", "math.rad",
  "math.random", "math.randomseed", "math.sin", "math.sinh", "math.sqrt", "math.tan", "math.tanh",
  "bit.arshift", "bit.band", "bit.bnot", "bit.bor", "bit.bswap", "bit.bxor", "bit.lshift",
  "bit.rol", "bit.ror", "bit.rshift", "bit.tobit", "bit.tohex",
  "struct.pack", "struct.size", "struct.unpack",
  "cjson.decode", "cjson.decode_invalid_numbers", "cjson.decode_max_depth", "cjson.encode",
  "cjson.encode_invalid_numbers", "cjson.encode_keep_buffer", "cjson.encode_max_depth",
  "cjson.encode_number_precision", "cjson.encode_sparse_array", "cjson.new",
  "cmsgpack.pack", "cmsgpack.unpack", "cmsgpack.unpack_limit", "cmsgpack.unpack_one",
  "redis.acl_check_cmd", "redis.call", "redis.error_reply", "redis.log", "redis.pcall",
  "redis.replicate_commands", "redis.set_repl", "redis.setresp", "redis.sha1hex",
  "redis.status_reply",
  "operator.arithmetic", "operator.call", "operator.compare", "operator.concat", "operator.get",
  "operator.length", "operator.set",
}

local operator = {
  arithmetic = function(a, b) return a + b, a - b, a * b, a / b, a % b, a ^ b, -a end,
  call = function(callee, ...) return callee(...) end,
  compare = function(a, b) return a < b, a <= b, a == b end,
  concat = function(a, b) return a .. b end,
  get = function(list, key) return list[key] end,
  length = function(value) return #value end,
  set = function(list, key, value) list[key] = value return list end,
}

local NUMBERS = {
  -1, 0.5, 255, 7999, 8192, 65537, 2 ^ 30, 2 ^ 31 - 1, 2 ^ 31, -2 ^ 31, 2 ^ 53, 2 ^ 63, -2 ^ 63,
  1e308, 1 / 0, 0 / 0,
}
local TEXTS = {
  "", "a", "0", " ", "\0", "#", "on", "0x1p4", "(a*)%1", "%b()", "%f[%w]", "[^a-z]-", "a?", "()",
  "%0", "%q%s", "%5.2f%d%x%c", ">!4bi3d", "Bc0s", '{"a":[1,"\\u00e9",null]}', "[", "\146\1\161a",
  "return ...", "PING", "DEL", "EXISTS", "SET", "RPUSH", "kv", "ok", "err", "map", "set", "double",
  "big_number", "__index", "__newindex", "__call", "__concat", "__lt", "__mode", "__tostring",
}
-- These are beyond the lengths at which the C code takes another path or pauses.
local REPEATS = { 2, 33, 1025, 8193, 65537 }

local input, position, results, succeeded = ARGV[1], 0, { { 3, 1, 2 } }, {}

local function byte()
  position = position + 1
  return input:byte(position) or 0
end

local function pick(list) return list[byte() % #list + 1] end

local function find(name)
  local library, field = name:match("(.*)%.(.*)")
  return library and (library == "operator" and operator or _G[library])[field] or _G[name]
end

local KINDS

local function values(count)
  if count > 0 then return pick(KINDS)(), values(count - 1) end
end

KINDS = {
  function() return byte() % 8 end,
  function() return pick(NUMBERS) end,
  function() return pick(TEXTS) end,
  function() return pick(TEXTS):rep(pick(REPEATS)) end,
  function()
    local length = byte() % 32
    position = position + length
    return input:sub(position - length + 1, position)
  end,
  function() return results[#results - byte() % #results] end,
  function() return { values(byte() % 4) } end,
  function() return { [pick(TEXTS)] = values(1) } end,
  function() return find(pick(NAMES)) end,
  function() return ({ true, false, cjson.null, _G, string })[byte() % 6] end,
}

while position < #input do
  local name = pick(NAMES)
  local ok, result = pcall(find(name), values(byte() % 5))
  if ok then succeeded[#succeeded + 1], results[#results + 1] = name, result end
end
return { " " .. table.concat(succeeded, " ") .. " ", results[#results] }
