-- The `string` library. `strings.rs` has the functions that search.
local internal, globals = ...
local byte, concat, sub, type, unpack = string.byte, table.concat, string.sub, type, table.unpack
local as_integer, as_number, as_string = internal.as_integer, internal.as_number, internal.as_string
local charge, charge_bytes = internal.charge, internal.charge_bytes
local library = globals.string
local next_match, substitute = library.gmatch, library.gsub

-- The work of one conversion in `format`. A float can have hundreds of digits.
local CONVERSION_WORK, LONG_FLOAT_WORK = 40, 1000

function library.len(text)
  return #as_string(text, 1, "len") + 0.0
end

function library.sub(text, first, last)
  text = as_string(text, 1, "sub")
  local part = sub(text, as_integer(first, 2, "sub"), as_integer(last, 3, "sub", -1))
  charge_bytes(#part)
  return part
end

for _, name in ipairs { "lower", "reverse", "upper" } do
  local operation = string[name]
  library[name] = function(text)
    text = as_string(text, 1, name)
    charge_bytes(#text * 4)
    return operation(text)
  end
end

function library.rep(text, count)
  text, count = as_string(text, 1, "rep"), as_integer(count, 2, "rep")
  if text == "" or count <= 0 then return "" end
  local bytes = #text * (count + 0.0)
  -- Lua would raise an ordinary error here, which a script could catch.
  if bytes >= 2 ^ 31 then internal.out_of_memory() end
  local result = string.rep(text, count)
  charge(count / 2 + bytes / internal.BYTES_PER_UNIT)
  return result
end

function library.byte(text, first, last)
  text, first = as_string(text, 1, "byte"), as_integer(first, 2, "byte", 1)
  if last == nil then
    local code = byte(text, first)
    if code then return code + 0.0 end
    return
  end
  text = library.sub(text, first, as_integer(last, 3, "byte"))
  if #text > internal.RESULTS_MAX then error("stack overflow (string slice too long)") end
  local codes = { byte(text, 1, -1) }
  for index = 1, #codes do codes[index] = codes[index] + 0.0 end
  return unpack(codes)
end

function library.char(...)
  local codes = table.pack(...)
  for index = 1, codes.n do codes[index] = as_integer(codes[index], index, "char") end
  return string.char(unpack(codes, 1, codes.n))
end

local function as_text_argument(value, position)
  value = as_string(value, position, "format")
  charge_bytes(#value)
  return value
end

local function as_quoted_argument(value, position)
  value = as_string(value, position, "format")
  charge(#value * 4)
  return value
end

local function as_float_argument(value, position)
  value = as_number(value, position, "format")
  if value > 1e20 or value < -1e20 then charge(LONG_FLOAT_WORK) end
  return value
end

local conversions = { s = as_text_argument, q = as_quoted_argument }
for letter in string.gmatch("cdiouxX", ".") do conversions[letter] = as_integer end
for letter in string.gmatch("eEfgG", ".") do conversions[letter] = as_float_argument end

function library.format(template, ...)
  template = as_string(template, 1, "format")
  local values, count = { ... }, 0
  charge(#template + #values)
  -- This pattern cannot backtrack, so Lua's own matcher is safe.
  for letter in string.gmatch(template, "%%[-+ #%d.]*(.?)") do
    if letter ~= "%" then
      local convert = conversions[letter] or error("invalid option '%" .. letter .. "' to 'format'")
      count = count + 1
      values[count] = convert(values[count], count + 1, "format")
    end
  end
  charge(count * CONVERSION_WORK)
  return string.format(template, unpack(values, 1, count))
end

function library.gmatch(text, pattern)
  text, pattern = as_string(text, 1, "gmatch"), as_string(pattern, 2, "gmatch")
  local from = 0
  local function advance(first, last, ...)
    if not first then return end
    from = last < first and first or last
    return ...
  end
  return function() return advance(next_match(text, pattern, from)) end
end
library.gfind = library.gmatch

function library.gsub(text, pattern, replacement, most)
  local kind = type(replacement)
  if kind == "string" or kind == "number" then
    return substitute(text, pattern, replacement, most)
  end
  text, pattern = as_string(text, 1, "gsub"), as_string(pattern, 2, "gsub")
  if kind == "table" then
    local entries = replacement
    replacement = function(key) return entries[key] end
  elseif kind ~= "function" then
    internal.bad_argument(3, "gsub", "string/function/table expected")
  end
  most = as_integer(most, 4, "gsub", math.maxinteger)
  if most > 1 and sub(pattern, 1, 1) == "^" then most = 1 end
  local parts, bytes, copied, from, count = {}, #text, 0, 0, 0.0
  local function replace(first, last, ...)
    if not first then return false end
    local value = replacement(...)
    if value then
      if type(value) ~= "string" and type(value) ~= "number" then
        error("invalid replacement value (a " .. type(value) .. ")")
      end
      value = as_string(value)
      parts[#parts + 1] = sub(text, copied + 1, first - 1)
      parts[#parts + 1] = value
      bytes, copied = bytes + #value, last
    end
    from = last < first and first or last
    return true
  end
  charge_bytes(#text)
  while count < most and replace(next_match(text, pattern, from, true)) do count = count + 1 end
  parts[#parts + 1] = sub(text, copied + 1)
  charge_bytes(bytes)
  return concat(parts), count
end
