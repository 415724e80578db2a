-- Conversions of arguments by the rules of Lua 5.1, and the operators that `rewrite.rs` inserts.
--
-- In all of these files, the globals are Lua's own library, and `globals` is what scripts get.
-- Numbers that go to a script are floats. The hook counts the instructions here too.
local internal = ...
local error, format, tointeger, type = error, string.format, math.tointeger, type
local charge, parse, BYTES_PER_UNIT = internal.charge, internal.parse, internal.BYTES_PER_UNIT

-- The length up to which a string costs less than the call that would charge for it.
local FREE_BYTES = 256

-- The work of formatting a float.
local FORMAT_WORK = 40

local function charge_bytes(bytes)
  if bytes > FREE_BYTES then charge(bytes / BYTES_PER_UNIT) end
end

local function bad_argument(position, name, reason)
  error(format("bad argument #%d to '%s' (%s)", position, name, reason))
end

local function expected(kind, value, position, name)
  bad_argument(position, name, kind .. " expected, got " .. type(value))
end

local function number_text(number)
  local whole = tointeger(number)
  if whole and -1e14 < whole and whole < 1e14 and (whole ~= 0 or 1 / number > 0) then
    return whole .. ""
  end
  charge(FORMAT_WORK)
  return format("%.14g", number)
end

local function as_string(value, position, name)
  local kind = type(value)
  if kind == "string" then return value end
  if kind == "number" then return number_text(value) end
  expected("string", value, position, name)
end

local function as_number(value, position, name)
  if type(value) == "number" then return value * 1.0 end
  return parse(value) or expected("number", value, position, name)
end

-- Drops the fraction. Out of range, the result is the least integer, as in `number::truncate`.
local function as_integer(value, position, name, default)
  if type(value) ~= "number" then
    if value == nil and default then return default end
    value = as_number(value, position, name)
  end
  return tointeger(value)
    or tointeger(value < 0 and -(-value // 1) or value // 1)
    or math.mininteger
end

local function check_table(value, position, name)
  if type(value) ~= "table" then expected("table", value, position, name) end
end

local function concat(left, right)
  local left_kind, right_kind = type(left), type(right)
  if left_kind ~= "string" or right_kind ~= "string" then
    local left_fits = left_kind == "string" or left_kind == "number"
    if not left_fits or (right_kind ~= "string" and right_kind ~= "number") then
      local handler = internal.handler(left, "__concat") or internal.handler(right, "__concat")
      if handler then return (handler(left, right)) end
      error("attempt to concatenate a " .. (left_fits and right_kind or left_kind) .. " value")
    end
    if left_kind == "number" then left = number_text(left) end
    if right_kind == "number" then right = number_text(right) end
  end
  local bytes = #left + #right
  if bytes > FREE_BYTES then charge(bytes / BYTES_PER_UNIT) end
  return left .. right
end

local function equal(operand)
  if type(operand) == "string" and #operand > FREE_BYTES then charge(#operand / BYTES_PER_UNIT) end
  return operand
end

-- Lua orders strings piece by piece between zero bytes, at worst with one C call for each byte.
local function order(operand)
  if type(operand) == "string" and #operand > BYTES_PER_UNIT then charge(#operand / 2) end
  return operand
end

internal.as_integer, internal.as_number, internal.as_string = as_integer, as_number, as_string
internal.bad_argument, internal.expected, internal.check_table = bad_argument, expected, check_table
internal.charge_bytes, internal.number_text = charge_bytes, number_text
internal.concat, internal.equal, internal.order = concat, equal, order
