-- The `table` library, and `unpack`.
local internal, globals = ...
local move, next, rawget, rawlen, rawset, type = table.move, next, rawget, rawlen, rawset, type
local as_integer, charge, charge_bytes = internal.as_integer, internal.charge, internal.charge_bytes
local check_table, check_writable = internal.check_table, internal.check_writable
local order, raw_call = internal.order, internal.raw_call
local library = {}
globals.table = library

-- The number of items up to which moving them costs less than the call that would charge for it.
local FREE_ITEMS = 16

-- Moves the items from `first` to `last` so that they start at `to`.
local function shift(list, first, last, to)
  if first > last then return end
  local count = last + 1.0 - first
  if count > FREE_ITEMS then charge(count) end
  raw_call(move, list, first, last, to)
end

function library.insert(list, ...)
  check_table(list, 1, "insert")
  check_writable(list)
  local count, length = select("#", ...), rawlen(list)
  if count == 1 then
    rawset(list, length + 1, (...))
  elseif count == 2 then
    local position, item = ...
    position = as_integer(position, 2, "insert")
    shift(list, position, length, position + 1)
    rawset(list, position, item)
  else
    error("wrong number of arguments to 'insert'")
  end
end

function library.remove(list, position)
  check_table(list, 1, "remove")
  local length = rawlen(list)
  position = as_integer(position, 2, "remove", length)
  if position < 1 or position > length then return end
  local item = rawget(list, position)
  shift(list, position + 1, length, position)
  rawset(list, length, nil)
  return item
end

function library.concat(list, separator, first, last)
  check_table(list, 1, "concat")
  separator = separator == nil and "" or internal.as_string(separator, 2, "concat")
  first, last = as_integer(first, 3, "concat", 1), as_integer(last, 4, "concat", rawlen(list))
  local parts, count, bytes = {}, 0, 0
  for index = first, last do
    local item = rawget(list, index)
    if type(item) ~= "string" then
      if type(item) ~= "number" then
        local template = "invalid value (%s) at index %d in table for 'concat'"
        error(string.format(template, type(item), index))
      end
      item = internal.number_text(item)
    end
    count, bytes = count + 1, bytes + #item
    parts[count] = item
  end
  local result = table.concat(parts, separator)
  charge_bytes(bytes + count * #separator)
  return result
end

function globals.unpack(list, first, last)
  check_table(list, 1, "unpack")
  first, last = as_integer(first, 2, "unpack", 1), as_integer(last, 3, "unpack", rawlen(list))
  if first > last then return end
  -- The difference wraps around if it is huge.
  if not math.ult(last - first, internal.RESULTS_MAX) then error("too many results to unpack") end
  if last - first > FREE_ITEMS then charge(last - first) end
  return raw_call(table.unpack, list, first, last)
end

local function ascending(left, right)
  return left < order(right)
end

function library.sort(list, before)
  check_table(list, 1, "sort")
  if before == nil then return table.sort(list, ascending) end
  if type(before) ~= "function" then internal.expected("function", before, 2, "sort") end
  -- The wrapper makes each comparison run Lua code, which the hook counts.
  table.sort(list, function(left, right) return before(left, right) end)
end

function library.getn(list)
  check_table(list, 1, "getn")
  return rawlen(list) + 0.0
end

function library.maxn(list)
  check_table(list, 1, "maxn")
  local greatest = 0
  for key in next, list do
    if type(key) == "number" and key > greatest then greatest = key end
  end
  return greatest + 0.0
end

function library.foreach(list, visit)
  for key, item in globals.pairs(list) do
    local result = visit(key, item)
    if result ~= nil then return result end
  end
end

function library.foreachi(list, visit)
  for index = 1.0, library.getn(list) do
    local result = visit(index, rawget(list, index))
    if result ~= nil then return result end
  end
end
