-- The `math` library of Lua 5.1, which takes and returns only floats.
local internal, globals = ...
local as_number, exp = internal.as_number, math.exp
local library = { huge = math.huge, pi = math.pi }
globals.math = library

local function floor(x) return x // 1 end
local function ceil(x) return -(-x // 1) end

local unary = {
  ceil = ceil,
  floor = floor,
  cosh = function(x) return (exp(x) + exp(-x)) / 2 end,
  sinh = function(x) return (exp(x) - exp(-x)) / 2 end,
  tanh = function(x) return 1 - 2 / (exp(2 * x) + 1) end,
  log10 = function(x) return math.log(x, 10) end,
  modf = function(x)
    local _, fraction = math.modf(x)
    return x < 0 and ceil(x) or floor(x), fraction
  end,
  frexp = function(x)
    if x == 0 or x - x ~= 0 then return x, 0.0 end
    local exponent = floor(math.log(math.abs(x), 2))
    x = x / 2 ^ (exponent // 2) / 2 ^ (exponent - exponent // 2)
    if math.abs(x) >= 1 then return x / 2, exponent + 1 end
    return x, exponent
  end,
}
for name in string.gmatch("abs acos asin atan cos deg exp log rad sin sqrt tan", "%S+") do
  unary[name] = math[name]
end
for name, operation in pairs(unary) do
  library[name] = function(x) return operation(as_number(x, 1, name)) end
end

for name, operation in pairs {
  atan2 = math.atan,
  fmod = math.fmod,
  mod = math.fmod,
  pow = function(x, y) return x ^ y end,
  ldexp = function(x, exponent)
    return x * 2 ^ (exponent // 2) * 2 ^ floor(exponent - exponent // 2)
  end,
} do
  library[name] = function(x, y) return operation(as_number(x, 1, name), as_number(y, 2, name)) end
end

for name, pick in pairs { max = math.max, min = math.min } do
  library[name] = function(first, ...)
    local result, others = as_number(first, 1, name), { ... }
    for index = 1, select("#", ...) do
      result = pick(result, as_number(others[index], index + 1, name))
    end
    return result
  end
end

library.random, library.randomseed = internal.random, internal.randomseed
