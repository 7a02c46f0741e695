-- Makes the built-in functions that depend on the C library behave as they do on x86-64 Linux.
--
-- This follows `sandbox.lua` in the same chunk, and uses its local variables. A function is only
-- replaced if a probe shows that it needs to be, because the replacements are slower. They leave it
-- to the built-in function to reject invalid arguments.

local function differs(got, expected) return got ~= expected end
local TWO_32 = 2^32

-- Windows appends the kind of a NaN, as in "-nan(ind)".
local function format_number(number) return (match(tostring(number), '^[^(]*')) end

-- string.format. Lua converts integers to `long`, which has 32 bits on Windows. On ARM, converting
-- a negative number to `unsigned long` gives 0.
if differs(format('%d %x', 2^40, -1), '1099511627776 ffffffffffffffff') then
    local built_in = format
    local BASES = {d = 10, i = 10, u = 10, o = 8, x = 16, X = 16}

    -- Return the digits of an integer modulo 2^64. Zero has no digits.
    local function digits_of(number, base)
        local high = floor(number / TWO_32) % TWO_32
        local low = number % TWO_32
        local digits = ''
        while high > 0 or low > 0 do
            -- Long division: the remainder of the upper half carries over into the lower half.
            local dividend = high % base * TWO_32 + low
            high = floor(high / base)
            low = floor(dividend / base)
            digits = built_in('%x', dividend % base) .. digits
        end
        return digits
    end
    local function sign_of(is_negative, flags)
        return is_negative and '-' or match(flags, '+') or match(flags, ' ') or ''
    end
    local function padded(text, flags, width)
        local spaces = rep(' ', width - #text)
        return find(flags, '-', 1, true) and text .. spaces or spaces .. text
    end
    -- Convert a number to a 64-bit integer, with the results of x86-64 if it is out of range.
    local function to_int64(number, is_signed)
        number = number < 0 and ceil(number) or floor(number)
        local limit = is_signed and 2^63 or 2^64
        if number >= -2^63 and number < limit then return number end
        if number >= limit and not is_signed then return 0 end
        return -2^63
    end
    -- `precision` is the minimum number of digits, or false if the format doesn't specify one.
    local function format_integer(number, flags, width, precision, kind)
        local is_signed = kind == 'd' or kind == 'i'
        number = to_int64(number, is_signed)
        local magnitude = is_signed and number < 0 and -number or number
        local digits = digits_of(magnitude, BASES[kind])
        digits = rep('0', (precision or 1) - #digits) .. digits
        local prefix = ''
        if is_signed then
            prefix = sign_of(number < 0, flags)
        elseif find(flags, '#') and kind == 'o' then
            digits = gsub(digits, '^0?', '0', 1)
        elseif find(flags, '#') and kind ~= 'u' and number ~= 0 then
            prefix = '0x'
        end
        local pads_with_zeros = not precision and find(flags, '^[^-]*0[^-]*$')
        if pads_with_zeros then
            digits = rep('0', width - #prefix - #digits) .. digits
        end
        return padded(prefix .. digits, flags, width)
    end
    -- Format one value. The other arguments are the parts of its specifier, as in "%-5.2d".
    local function format_one(value, flags, width, precision, kind)
        local number = tonumber(value)
        local text
        if BASES[kind] then
            local count = precision ~= '' and tonumber('0' .. sub(precision, 2))
            text = format_integer(number, flags, tonumber(width) or 0, count, kind)
        elseif find(kind, '[eEfgG]') and number - number ~= 0 then  -- NaN or infinite.
            local minus, name = match(format_number(number), '^(%-?)(.*)')
            text = padded(sign_of(minus == '-', flags) .. name, flags, tonumber(width) or 0)
        else
            if value ~= value then value = format_number(value) end
            return built_in('%' .. flags .. width .. precision .. kind, value)
        end
        return find(kind, '[XEG]') and string_library.upper(text) or text
    end
    -- Return whether the built-in function formats these arguments alike on all systems.
    local function is_portable(values)
        for index = 2, #values do
            local number = tonumber(values[index])
            if number and not (number >= 0 and number < 2^31) then return false end
        end
        return true
    end
    function format(...)
        local format = built_in  -- Error messages use the name of the variable.
        local text = format(...)
        local values = {...}
        if is_portable(values) then return text end
        local index = 1
        return (gsub(values[1], '%%([-+ #0]*)([0-9]*)(%.?[0-9]*)(.)', function(...)
            if select(4, ...) == '%' then return '%' end
            index = index + 1
            return (format_one(values[index], ...))
        end))
    end
    string_library.format = format
end

-- tonumber. With a base, Lua calls `strtoul`, whose result has 32 bits on Windows.
if differs(tonumber('10000000000', 16), 2^40) then
    function G.tonumber(...)
        local number = tonumber(...)
        local text, base = ...
        if not number or not base then return number end
        base = to_int32(tonumber(base))
        if base == 10 then return number end
        local sign, digits = match(text, '([+-]?)([0-9A-Za-z]+)')
        local first_digit = base == 16 and match(digits, '^0[xX]()') or 1
        -- The halves of an unsigned 64-bit integer, which saturates as in `strtoul`.
        local high, low = 0, 0
        for index = first_digit, #digits do
            low = low * base + tonumber(sub(digits, index, index), base)
            high = high * base + floor(low / TWO_32)
            low = low % TWO_32
            if high >= TWO_32 then return 2^64 end
        end
        if sign == '-' and high + low > 0 then high, low = TWO_32 - high, -low end
        return high * TWO_32 + low
    end
end

-- tostring. Windows shows addresses in upper case and without a prefix.
if differs(match(tostring(G), '0x'), '0x') then
    function G.tostring(...)
        local text = tostring(...)
        local value = ...
        if type(value) == 'number' and value ~= value then return (format_number(value)) end
        local meta = real_metatable(value)
        if type(value) == 'string' or meta and rawget(meta, '__tostring') then return text end
        local kind, address = match(text, '^(%l+): 0*x?(%x+)$')
        return kind and kind .. ': 0x' .. lower(address) or text
    end
end

-- Letters and character classes. Python selects the user's locale, in which macOS and Windows treat
-- bytes above 127 as Latin-1 characters. `string.lower` would then corrupt UTF-8.
if differs(find('\192\201\224\233', '%a'), nil) then
    local char, gmatch = string.char, string.gmatch
    local HYPHEN = 45
    -- Return whether a byte is in the class with this letter. Upper case negates a class.
    local function is_in_class(code, letter)
        if code < 128 then return find(char(code), '%' .. letter) end
        return letter ~= lower(letter)
    end
    -- Return the members of a class as ranges, such as "0-9" for "d".
    local function ranges_of(letter)
        -- A pattern can't contain a zero byte.
        local ranges = find('\0', '%' .. letter) and '%z' or ''
        local range_start
        for code = 1, 256 do
            if code < 256 and is_in_class(code, letter) then
                range_start = range_start or code
            elseif range_start then
                ranges = ranges .. char(range_start, HYPHEN, code - 1)
                range_start = nil
            end
        end
        return ranges
    end
    local RANGES = {}
    for letter in gmatch('acdlpsuwxACDLPSUWX', '.') do RANGES['%' .. letter] = ranges_of(letter) end

    -- Return the escape sequence or the single character at a position.
    local function token_at(pattern, cursor)
        return match(pattern, '^%%.', cursor) or sub(pattern, cursor, cursor)
    end
    -- Convert the members of a set and its "]", add them to `parts`, and return the next position.
    local function convert_set(pattern, first_member, parts)
        local cursor = first_member
        while cursor <= #pattern do
            local token = token_at(pattern, cursor)
            if token == ']' and cursor > first_member then
                parts[#parts + 1] = token
                return cursor + 1
            end
            if #token == 1 then
                -- Copy a range as a whole. If it ends with "%", the next character isn't a class.
                token = match(pattern, '^.%-%%.', cursor) or match(pattern, '^.%-[^%]]', cursor)
                    or token
            end
            parts[#parts + 1] = RANGES[token] or token
            cursor = cursor + #token
        end
        return cursor
    end
    -- Return a pattern with ranges instead of classes. A malformed pattern stays malformed.
    local function without_classes(pattern)
        local parts = {}
        local cursor = 1
        while cursor <= #pattern do
            local set_opening = match(pattern, '^%[%^?', cursor)
            if set_opening then
                parts[#parts + 1] = set_opening
                cursor = convert_set(pattern, cursor + #set_opening, parts)
            else
                local token = match(pattern, '^%%b..', cursor) or token_at(pattern, cursor)
                parts[#parts + 1] = RANGES[token] and '[' .. RANGES[token] .. ']' or token
                cursor = cursor + #token
            end
        end
        return concat(parts)
    end
    local CACHED_PATTERNS_MAX = 200
    local CACHED_PATTERN_BYTES_MAX = 200
    local cache, cached_count = {}, 0
    local function cached_without_classes(pattern)
        if cache[pattern] then return cache[pattern] end
        local converted = without_classes(pattern)
        if #pattern <= CACHED_PATTERN_BYTES_MAX then
            if cached_count == CACHED_PATTERNS_MAX then cache, cached_count = {}, 0 end
            cache[pattern] = converted
            cached_count = cached_count + 1
        end
        return converted
    end
    for _, name in ipairs{'find', 'match', 'gmatch', 'gfind', 'gsub'} do
        local plain = string[name]
        string_library[name] = function(...)
            local text, pattern, _, is_literal = ...
            check_pattern(pattern)
            local is_pattern = type(pattern) == 'string' and not (name == 'find' and is_literal)
            if not is_pattern or not find(pattern, '%', 1, true) then return plain(...) end
            return plain(text, cached_without_classes(pattern), select(3, ...))
        end
        -- The libraries, which are loaded later, take their functions from this table.
        string[name] = string_library[name]
    end
    for name, letters in next, {lower = '[A-Z]+', upper = '[a-z]+'} do
        local plain = string[name]
        string_library[name] = function(...)
            local converted = plain(...)
            if not find(..., '[\128-\255]') then return converted end
            return (gsub(..., letters, plain))
        end
    end
end

