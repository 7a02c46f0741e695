-- The `struct` library: converts values to C structures and back.
--
-- Sizes, and the handling of numbers out of range, are those of a 64-bit machine.

local support = ...
local fail, fail_argument = support.fail, support.fail_argument
local check_string, check_number = support.check_string, support.check_number
local type, select, unpack, tonumber = type, select, unpack, tonumber
local byte, char, sub, find, rep = string.byte, string.char, string.sub, string.find, string.rep
local match, reverse, concat = string.match, string.reverse, table.concat
local floor, ceil = math.floor, math.ceil
local TWO_32 = 2^32
local INT_MAX = 2147483647
local NUMBER_SIZES = {b = 1, B = 1, h = 2, H = 2, l = 8, L = 8, T = 8, f = 4, d = 8, x = 1}
local IS_INTEGER = {b = true, B = true, h = true, H = true, l = true, L = true, T = true,
    i = true, I = true}
local IS_SIGNED = {b = true, h = true, l = true, i = true}

-- Parse an optional number in the format string. Returns the number and the next position.
local function read_count(text, cursor, default)
    local digits = match(text, '^%d+', cursor)
    if not digits then return default, cursor end
    if #(match(digits, '[^0].*$') or '') > 10 then fail('integral size overflow') end
    local count = tonumber(digits)
    if count > INT_MAX then fail('integral size overflow') end
    return count, cursor + #digits
end
local function option_size(option, text, cursor)
    local size = NUMBER_SIZES[option]
    if size then return size, cursor end
    if option == 'c' then
        size, cursor = read_count(text, cursor, 1)
        return size, cursor
    end
    if option == 'i' or option == 'I' then
        size, cursor = read_count(text, cursor, 4)
        if size > 32 then fail('integral size ' .. size .. ' is larger than limit of 32') end
        return size, cursor
    end
    return 0, cursor
end
local function padding(cursor, state, option, size)
    if size == 0 or option == 'c' then return 0 end
    if size > state.align then size = state.align end
    if size == 1 then return 0 end
    return (support.bitwise_and(size - support.bitwise_and(cursor % TWO_32, size - 1), size - 1))
end
local function apply_control_option(option, text, cursor, state)
    if option == ' ' then return cursor end
    if option == '>' or option == '<' then
        state.is_big_endian = option == '>'
        return cursor
    end
    if option ~= '!' then fail_argument(1, "invalid format option '" .. option .. "'") end
    local align
    align, cursor = read_count(text, cursor, 8)
    local power = align
    while power > 1 and power % 2 == 0 do power = power / 2 end
    if power ~= 1 then fail('alignment ' .. align .. ' is not a power of 2') end
    state.align = align
    return cursor
end
local function check_format(count, value)
    return (match(check_string(1, count, value), '^%Z*'))
end

local function pack_uint32_pair(high, low)
    local a, b = floor(low / 65536), low % 65536
    local c, d = floor(high / 65536), high % 65536
    return char(b % 256, floor(b / 256), a % 256, floor(a / 256),
        d % 256, floor(d / 256), c % 256, floor(c / 256))
end
local function pack_integer(number, size)
    if size <= 4 and number > -2^53 and number < 2^53 then
        local low = (number < 0 and ceil(number) or floor(number)) % TWO_32
        local bytes = char(low % 256, floor(low / 256) % 256, floor(low / 65536) % 256,
            floor(low / 16777216))
        return size == 4 and bytes or sub(bytes, 1, size)
    end
    local high, low
    if number ~= number or number < -2^63 then
        high, low = 2^31, 0
    elseif number >= 2^64 then
        high, low = 0, 0
    else
        number = number < 0 and ceil(number) or floor(number)
        low = number % TWO_32
        high = (number - low) / TWO_32 % TWO_32
    end
    local bytes = pack_uint32_pair(high, low)
    return size <= 8 and sub(bytes, 1, size) or bytes .. rep('\0', size - 8)
end
local struct = {}
function struct.pack(...)
    local count = select('#', ...)
    local text = check_format(count, (...))
    local state = {is_big_endian = false, align = 1}
    local out, total, cursor, argument = {}, 0, 1, 2
    -- Count an extra nil after the arguments, so that errors report the first missing argument as
    -- nil.
    count = count + 1
    while cursor <= #text do
        local option, size = sub(text, cursor, cursor)
        size, cursor = option_size(option, text, cursor + 1)
        local gap = padding(total, state, option, size)
        if gap > 0 then out[#out + 1] = rep('\0', gap) end
        total = total + gap
        if IS_INTEGER[option] or option == 'f' or option == 'd' then
            local number = check_number(argument, count, (select(argument, ...)))
            argument = argument + 1
            local bytes
            if option == 'f' then
                bytes = sub(pack_uint32_pair(0, support.float_bits(number)), 1, 4)
            elseif option == 'd' then
                bytes = pack_uint32_pair(support.double_bits(number))
            else
                bytes = pack_integer(number, size)
            end
            out[#out + 1] = state.is_big_endian and reverse(bytes) or bytes
        elseif option == 'x' then
            out[#out + 1] = '\0'
        elseif option == 'c' or option == 's' then
            local value = check_string(argument, count, (select(argument, ...)))
            argument = argument + 1
            if size == 0 then size = #value end
            if #value < size then fail_argument(argument, 'string too short') end
            out[#out + 1] = sub(value, 1, size)
            if option == 's' then
                out[#out + 1] = '\0'
                size = size + 1
            end
        else
            cursor = apply_control_option(option, text, cursor, state)
        end
        total = total + size
    end
    return (concat(out))
end

local function read_uint32_pair(data, cursor, size, is_big_endian)
    if size == 8 then
        local a, b, c, d, e, f, g, h = byte(data, cursor, cursor + 7)
        if is_big_endian then a, b, c, d, e, f, g, h = h, g, f, e, d, c, b, a end
        return ((h * 256 + g) * 256 + f) * 256 + e, ((d * 256 + c) * 256 + b) * 256 + a
    elseif size == 4 then
        local a, b, c, d = byte(data, cursor, cursor + 3)
        if is_big_endian then a, b, c, d = d, c, b, a end
        return 0, ((d * 256 + c) * 256 + b) * 256 + a
    elseif size == 1 then
        return 0, (byte(data, cursor))
    end
    local high, low = 0, 0
    local first, last, step = cursor + size - 1, cursor, -1
    if is_big_endian then first, last, step = cursor, cursor + size - 1, 1 end
    for i = first, last, step do
        local top = floor(low / 16777216)
        high = high % 16777216 * 256 + top
        low = (low - top * 16777216) * 256 + byte(data, i)
    end
    return high, low
end
local function read_integer(data, cursor, size, is_big_endian, is_signed)
    local high, low = read_uint32_pair(data, cursor, size, is_big_endian)
    if is_signed then
        local power = (size * 8 - 1) % 64
        if power >= 32 then
            if high >= 2^(power - 32) then high = high % 2^(power - 32) - 2^(power - 32) end
        elseif high > 0 or low >= 2^power then
            return low % 2^power - 2^power
        end
    end
    return high * TWO_32 + low
end
function struct.unpack(...)
    local count = select('#', ...)
    local text, data, start = ...
    text = check_format(count, text)
    data = check_string(2, count, data)
    local position = support.optional_integer(3, count, start, 1) - 1
    if position == -1 then fail_argument(3, 'offset must be 1 or greater') end
    local state = {is_big_endian = false, align = 1}
    local results, found, cursor = {}, 0, 1
    local function require_bytes(size)
        if position < 0 or size > #data - position then
            fail_argument(2, 'data string too short')
        end
    end
    while cursor <= #text do
        local option, size = sub(text, cursor, cursor)
        size, cursor = option_size(option, text, cursor + 1)
        position = position + padding(position, state, option, size)
        require_bytes(size)
        if found + 4 > support.STACK_SLOTS_MAX then fail('stack overflow (too many results)') end
        if IS_INTEGER[option] then
            found = found + 1
            results[found] =
                read_integer(data, position + 1, size, state.is_big_endian, IS_SIGNED[option])
        elseif option == 'f' then
            found = found + 1
            local _, low = read_uint32_pair(data, position + 1, 4, state.is_big_endian)
            results[found] = support.float_from_bits(low)
        elseif option == 'd' then
            found = found + 1
            results[found] = support.double_from_bits(
                read_uint32_pair(data, position + 1, 8, state.is_big_endian))
        elseif option == 'c' then
            if size == 0 then
                size = found > 0 and tonumber(results[found])
                if not size then fail("format 'c0' needs a previous size") end
                found = found - 1
                if size >= 2^64 or (size < 0 and size > -1) then
                    size = 0
                elseif size ~= size or size < 0 then
                    size = 2^63
                end
                size = floor(size)
                require_bytes(size)
            end
            found = found + 1
            results[found] = sub(data, position + 1, position + size)
        elseif option == 's' then
            local stop = find(data, '\0', position + 1, true)
            if not stop then fail('unfinished string in data') end
            found = found + 1
            results[found] = sub(data, position + 1, stop - 1)
            size = stop - position
        elseif option ~= 'x' then
            cursor = apply_control_option(option, text, cursor, state)
        end
        position = position + size
    end
    results[found + 1] = position + 1
    return unpack(results, 1, found + 1)
end

function struct.size(...)
    local text = check_format(select('#', ...), (...))
    local state = {is_big_endian = false, align = 1}
    local total, cursor = 0, 1
    while cursor <= #text do
        local option, size = sub(text, cursor, cursor)
        size, cursor = option_size(option, text, cursor + 1)
        total = total + padding(total, state, option, size)
        if option == 's' then fail_argument(1, "option 's' has no fixed size") end
        if option == 'c' and size == 0 then fail_argument(1, "option 'c0' has no fixed size") end
        if not find(option, '%w') then
            cursor = apply_control_option(option, text, cursor, state)
        end
        total = total + size
    end
    return total
end
return struct
