-- Seals the library, and runs scripts in it.
local internal, globals = ...
local checked, describe, read_only = internal.checked, internal.describe, internal.read_only
local concat, equal, order = internal.concat, internal.equal, internal.order

getmetatable("").__index = globals.string
for name, value in pairs(globals) do
  if type(value) == "table" then globals[name] = read_only(value) end
end

setmetatable(globals, {
  __index = function(_, name)
    name = string.sub(globals.tostring(name), 1, 200)
    error("Script attempted to access nonexistent global variable '" .. name .. "'")
  end,
})
local environment = read_only(globals)
globals._G = environment
internal.visible_metatables[environment] = read_only({})
internal.visible_metatables.string = read_only({ __index = globals.string })

-- Drops what the library holds of a run.
function internal.clear()
  globals.KEYS, globals.ARGV = false, false
  internal.forget_metatables()
end

-- Returns true and the script's result, or false and its error.
function internal.execute(script, keys, argv)
  globals.KEYS, globals.ARGV = keys, argv
  local ok, result = checked(xpcall(script, describe, environment, concat, equal, order))
  internal.clear()
  return ok, result
end
