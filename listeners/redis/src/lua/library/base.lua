-- The basic functions and coroutines.
local internal, globals = ...
local error, rawget, select, type, xpcall = error, rawget, select, type, xpcall
local as_integer, as_string, charge = internal.as_integer, internal.as_string, internal.charge
local charge_bytes, describe, parse = internal.charge_bytes, internal.describe, internal.parse

-- The work of creating a coroutine. It exceeds the instructions between two hooks, which a new
-- coroutine counts from zero.
local COROUTINE_WORK = 200

-- Passes on the results of a protected call, unless the run was aborted or ran out of memory.
local function checked(ok, ...)
  if not ok then
    if ... == "not enough memory" then internal.out_of_memory() end
    if internal.is_aborted() then error() end
  end
  return ok, ...
end

local function protected(body, ...)
  return checked(xpcall(body, describe, ...))
end

-- Redis 7.0 hands `pcall` the text of an error reply, and `xpcall` the table.
local function with_error_text(ok, ...)
  if not ok and type((...)) == "table" then
    local text = rawget(..., "err")
    if type(text) == "string" then return false, text end
  end
  return ok, ...
end

local function unless_failed(ok, ...)
  if ok then return ... end
  return with_error_text(false, ...)
end

local redis_call, try_call = globals.redis.call, internal.try_call

function globals.pcall(body, ...)
  -- Raising an error reply would cost several times as much as its command.
  if body == redis_call then return unless_failed(checked(xpcall(try_call, describe, ...))) end
  return with_error_text(checked(xpcall(body, describe, ...)))
end

-- The handler runs after the stack is unwound. At the point of an error, the hook may be off.
function globals.xpcall(body, handler)
  local function handle(ok, ...)
    if ok then return true, ... end
    local _, result = protected(handler, (...))
    return false, result
  end
  return handle(protected(body))
end

function globals.error(message, level)
  level = as_integer(level, 2, "error", 1)
  if level > 0 and (type(message) == "string" or type(message) == "number") then
    message = as_string(message)
    charge_bytes(#message)
    error(message, level + 1)
  end
  error(message, 0)
end

function globals.assert(...)
  local holds, message = ...
  if holds then return ... end
  message = message == nil and "assertion failed!" or as_string(message, 2, "assert")
  charge_bytes(#message)
  error(message)
end

function globals.select(index, ...)
  local count = select("#", ...)
  charge_bytes(count * internal.BYTES_PER_UNIT)
  if index == "#" then return count + 0.0 end
  return select(as_integer(index, 1, "select"), ...)
end

function globals.tonumber(value, base)
  if base == nil or base == 10 then return parse(value) end
  value = as_string(value, 1, "tonumber")
  charge(#value)
  base = as_integer(base, 2, "tonumber")
  if base == 16 then value = string.match(value, "^0[xX](.*)") or value end
  local number = tonumber(value, base)
  return number and number + 0.0
end

function globals.tostring(value)
  local kind = type(value)
  if kind == "string" then return value end
  if kind == "number" then return internal.number_text(value) end
  if kind == "userdata" then return "userdata: (nil)" end
  local custom = internal.handler(value, "__tostring")
  if custom then return (custom(value)) end
  return tostring(value)
end

function globals.loadstring(text)
  local compiled, message = internal.compile(as_string(text, 1, "loadstring"))
  if not compiled then return nil, message end
  return function(...)
    return compiled(globals._G, internal.concat, internal.equal, internal.order, ...)
  end
end

-- Scripts cannot steer the collector, or see a heap that holds other users' scripts.
function globals.collectgarbage() return 0.0 end
globals.gcinfo, globals.type, globals._VERSION = globals.collectgarbage, type, "Lua 5.1"

local function results_or_error(ok, ...)
  if not ok then error((...), 0) end
  return ...
end

local function create(body)
  if type(body) ~= "function" then internal.bad_argument(1, "create", "Lua function expected") end
  charge(COROUTINE_WORK)
  return coroutine.create(function(...) return results_or_error(protected(body, ...)) end)
end

local function resume(thread, ...)
  return checked(coroutine.resume(thread, ...))
end

globals.coroutine = {
  create = create,
  resume = resume,
  running = function()
    local thread, is_main = coroutine.running()
    return not is_main and thread or nil
  end,
  status = coroutine.status,
  wrap = function(body)
    local thread = create(body)
    return function(...) return results_or_error(resume(thread, ...)) end
  end,
  yield = coroutine.yield,
}

internal.checked = checked
