-- The `bit` library: 32-bit operations as in LuaBitOp, with signed results.
--
-- Arguments are rounded to an integer and reduced modulo 2^32. Adding 1.5 * 2^52 does both in one
-- step and leaves the result in the lowest bits of the sum. LuaBitOp does the same, and only this
-- reproduces its results for arguments beyond 2^51.

local support = ...
local check_number, bitwise_and = support.check_number, support.bitwise_and
local double_bits = support.double_bits
local type, select, floor, format = type, select, math.floor, string.format
local sub, upper = string.sub, string.upper
local TWO_31, TWO_32, TWO_52, TWO_53 = 2^31, 2^32, 2^52, 2^53
local ROUNDING_BIAS = 2^52 + 2^51

local function check_uint32(index, count, value)
    if type(value) ~= 'number' then value = check_number(index, count, value) end
    local sum = value + ROUNDING_BIAS
    if sum >= TWO_52 and sum < TWO_53 then return sum % TWO_32 end
    if sum ~= sum then return 0 end
    local _, low = double_bits(sum)
    return low
end
local function to_signed(uint32) return uint32 >= TWO_31 and uint32 - TWO_32 or uint32 end

local bit = {}
function bit.tobit(...) return (to_signed(check_uint32(1, select('#', ...), (...)))) end
function bit.bnot(...) return (to_signed(TWO_32 - 1 - check_uint32(1, select('#', ...), (...)))) end
function bit.bswap(...)
    local uint32 = check_uint32(1, select('#', ...), (...))
    local d = uint32 % 256
    local c = (uint32 - d) / 256 % 256
    local b = floor(uint32 / 65536) % 256
    local a = floor(uint32 / 16777216)
    return (to_signed(d * 16777216 + c * 65536 + b * 256 + a))
end
function bit.tohex(...)
    local count = select('#', ...)
    local value, digits = ...
    local uint32 = check_uint32(1, count, value)
    local size = count < 2 and 8 or to_signed(check_uint32(2, count, digits))
    local text = format('%04x%04x', floor(uint32 / 65536), uint32 % 65536)
    if size < 0 then text, size = upper(text), -size end
    if size >= 8 then return text end
    if size == 0 then return '' end
    return (sub(text, -size))
end

local function make_bitwise_function(combine)
    return function(...)
        local count = select('#', ...)
        local result = check_uint32(1, count, (...))
        for i = count, 2, -1 do
            result = combine(result, check_uint32(i, count, (select(i, ...))))
        end
        return (to_signed(result))
    end
end
bit.band = make_bitwise_function(bitwise_and)
bit.bor = make_bitwise_function(function(a, b) return a + b - bitwise_and(a, b) end)
bit.bxor = make_bitwise_function(function(a, b) return a + b - 2 * bitwise_and(a, b) end)

local function make_shift_function(shift)
    return function(...)
        local count = select('#', ...)
        local value, distance = ...
        local uint32 = check_uint32(1, count, value)
        return (to_signed(shift(uint32, check_uint32(2, count, distance) % 32)))
    end
end
bit.lshift = make_shift_function(function(uint32, n) return uint32 * 2^n % TWO_32 end)
bit.rshift = make_shift_function(function(uint32, n) return floor(uint32 / 2^n) end)
bit.arshift = make_shift_function(function(uint32, n) return floor(to_signed(uint32) / 2^n) end)
local function rotate(uint32, n) return uint32 * 2^n % TWO_32 + floor(uint32 / 2^(32 - n)) end
bit.rol = make_shift_function(rotate)
bit.ror = make_shift_function(function(uint32, n) return rotate(uint32, (32 - n) % 32) end)
return bit
