-- Metatables and read-only tables.
--
-- A script's metatable is never installed, because Lua would honor fields that escape the limits:
-- `__gc` and `__close` can run while the hook is off, and `__mode` can make one step of the
-- collector quadratic. The table gets `dispatcher` instead, which forwards the events of Lua 5.1.
local internal, globals = ...
local next, rawget, rawset, setmetatable, type = next, rawget, rawset, setmetatable, type
local check_table, equal = internal.check_table, internal.equal

local dispatcher = {}

-- The metatable of each table, as the script set it. Replaced after each run.
local metatables = {}

-- The contents of each read-only table. The table itself stays empty.
local contents = {}

local function refuse_write()
  error("Attempt to modify a readonly table")
end

local function check_writable(table)
  if contents[table] then error("Attempt to modify a readonly table", 0) end
end

local function read_only(fields)
  local proxy = setmetatable({}, { __index = fields, __newindex = refuse_write })
  contents[proxy] = fields
  return proxy
end

local function handler(value, event)
  local metatable = metatables[value]
  return metatable and rawget(metatable, event)
end

function dispatcher.__index(table, key)
  local index = rawget(metatables[table], "__index")
  if type(index) == "function" then return index(table, key) end
  if index ~= nil then return index[key] end
end

function dispatcher.__newindex(table, key, value)
  local newindex = rawget(metatables[table], "__newindex")
  if newindex == nil then
    rawset(table, key, value)
  elseif type(newindex) == "function" then
    newindex(table, key, value)
  else
    newindex[key] = value
  end
end

function dispatcher.__call(table, ...)
  local call = handler(table, "__call")
  if type(call) ~= "function" then error("attempt to call a table value") end
  return call(table, ...)
end

-- Arithmetic on strings is a metamethod in Lua 5.4, and its own would produce integers.
local string_metatable = getmetatable("")
string_metatable.__idiv = nil
for event, operation in next, {
  __add = function(a, b) return a + b end,
  __sub = function(a, b) return a - b end,
  __mul = function(a, b) return a * b end,
  __div = function(a, b) return a / b end,
  __mod = function(a, b) return a % b end,
  __pow = function(a, b) return a ^ b end,
  __unm = function(a) return -a end,
} do
  local parse = internal.parse
  local function arithmetic(left, right)
    local a, b = parse(left), parse(right)
    if a and b then return operation(a, b) end
    local custom = handler(left, event) or handler(right, event)
    if custom then return custom(left, right) end
    if a then left = right end
    error("attempt to perform arithmetic on a " .. type(left) .. " value")
  end
  dispatcher[event], string_metatable[event] = arithmetic, arithmetic
end

-- Lua 5.1 compares two tables only with a handler that they share.
local function shared_handler(left, right, event)
  local custom = handler(left, event)
  return rawequal(custom, handler(right, event)) and custom
end

function dispatcher.__eq(left, right)
  local custom = shared_handler(left, right, "__eq")
  return custom and custom(left, right)
end

function dispatcher.__lt(left, right)
  local custom = shared_handler(left, right, "__lt")
  if custom then return custom(left, right) end
  if type(left) == type(right) then error("attempt to compare two table values") end
  error("attempt to compare " .. type(left) .. " with " .. type(right))
end

function dispatcher.__le(left, right)
  local custom = shared_handler(left, right, "__le")
  if custom then return custom(left, right) end
  return not dispatcher.__lt(right, left)
end

function globals.setmetatable(table, metatable)
  check_table(table, 1, "setmetatable")
  check_writable(table)
  if metatable ~= nil and type(metatable) ~= "table" then
    internal.bad_argument(2, "setmetatable", "nil or table expected")
  end
  if handler(table, "__metatable") ~= nil then error("cannot change a protected metatable") end
  metatables[table] = metatable
  return setmetatable(table, metatable and dispatcher)
end

-- The metatables that scripts see for strings and for `_G`, set by `sandbox.lua`.
local visible = {}

function globals.getmetatable(value)
  if type(value) == "string" then return visible.string end
  local substitute = handler(value, "__metatable")
  if substitute ~= nil then return substitute end
  return metatables[value] or visible[value]
end

function globals.rawget(table, key)
  return rawget(contents[table] or table, equal(key))
end

function globals.rawset(table, key, value)
  check_writable(table)
  return rawset(table, equal(key), value)
end

function globals.rawequal(left, right)
  return rawequal(left, equal(right))
end

local function next_field(table, key)
  return next(contents[table] or table, key)
end
globals.next = next_field

function globals.pairs(table)
  check_table(table, 1, "pairs")
  return contents[table] and next_field or next, table, nil
end

local function next_item(table, index)
  index = index + 1.0
  local item = rawget(table, index)
  if item ~= nil then return index, item end
end

function globals.ipairs(table)
  check_table(table, 1, "ipairs")
  return next_item, table, 0.0
end

local function reattach(table, ...)
  setmetatable(table, dispatcher)
  return ...
end

-- Calls a function of Lua's `table` library without metamethods, as Lua 5.1 does. The function
-- must not run the script's code, and must fail only by aborting the run.
function internal.raw_call(operation, table, ...)
  if not metatables[table] then return operation(table, ...) end
  return reattach(table, operation(setmetatable(table, nil), ...))
end

function internal.forget_metatables()
  if next(metatables) then metatables = {} end
end

internal.check_writable, internal.handler = check_writable, handler
internal.read_only, internal.visible_metatables = read_only, visible
