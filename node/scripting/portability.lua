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
        local high, low, digits = floor(number / TWO_32) % TWO_32, number % TWO_32, ''
        while high > 0 or low > 0 do
            low, high = high % base * TWO_32 + low, floor(high / base)
            digits, low = built_in('%x', low % base) .. digits, floor(low / base)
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
    local function format_integer(number, flags, width, precision, kind)
        local is_signed, prefix = kind == 'd' or kind == 'i', ''
        number = number < 0 and ceil(number) or floor(number)
        -- These are the results of x86-64 processors for numbers that are out of range.
        if not is_signed and number >= 2^64 then
            number = 0
        elseif not (number >= -2^63 and (number < 2^63 or not is_signed)) then
            number = -2^63
        end
        local digits = digits_of(is_signed and number < 0 and -number or number, BASES[kind])
        digits = rep('0', (precision or 1) - #digits) .. digits
        if is_signed then
            prefix = sign_of(number < 0, flags)
        elseif find(flags, '#') and kind == 'o' then
            digits = gsub(digits, '^0?', '0', 1)
        elseif find(flags, '#') and kind ~= 'u' and number ~= 0 then
            prefix = '0x'
        end
        if not precision and find(flags, '^[^-]*0[^-]*$') then
            digits = rep('0', width - #prefix - #digits) .. digits
        end
        return padded(prefix .. digits, flags, width)
    end
    local function format_one(value, flags, width, precision, kind)
        local number, text = tonumber(value), nil
        if BASES[kind] then
            local count = precision ~= '' and tonumber('0' .. sub(precision, 2))
            text = format_integer(number, flags, tonumber(width) or 0, count, kind)
        elseif find(kind, '[eEfgG]') and number - number ~= 0 then
            local minus, name = match(format_number(number), '^(%-?)(.*)')
            text = padded(sign_of(minus == '-', flags) .. name, flags, tonumber(width) or 0)
        else
            if value ~= value then value = format_number(value) end
            return built_in('%' .. flags .. width .. precision .. kind, value)
        end
        return find(kind, '[XEG]') and string_library.upper(text) or text
    end
    local function is_portable(values)
        for index = 2, #values do
            local number = tonumber(values[index])
            if number and not (number >= 0 and number < 2^31) then return false end
        end
        return true
    end
    function format(...)
        local format = built_in  -- Error messages use the name of the variable.
        local text, values, index = format(...), {...}, 1
        if is_portable(values) then return text end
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
        local number, text, base = tonumber(...), ...
        base = number and base and to_int32(tonumber(base))
        if not base or base == 10 then return number end
        local sign, digits = match(text, '([+-]?)([0-9A-Za-z]+)')
        local high, low = 0, 0
        for index = base == 16 and match(digits, '^0[xX]()') or 1, #digits do
            low = low * base + tonumber(sub(digits, index, index), base)
            high, low = high * base + floor(low / TWO_32), low % TWO_32
            if high >= TWO_32 then return 2^64 end
        end
        if sign == '-' and high + low > 0 then high, low = TWO_32 - high, -low end
        return high * TWO_32 + low
    end
end

-- tostring. Windows shows addresses in upper case and without a prefix.
if differs(match(tostring(G), '0x'), '0x') then
    function G.tostring(...)
        local text, value = tostring(...), ...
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
    -- The ranges of ASCII characters that each class stands for, such as "0-9" for "%d".
    local RANGES = {}
    for letter in gmatch('acdlpsuwxACDLPSUWX', '.') do
        local ranges, first = find('\0', '%' .. letter) and '%z' or '', nil
        for code = 1, 256 do
            local is_member = code < 128 and find(char(code), '%' .. letter)
                or code >= 128 and code < 256 and letter ~= lower(letter)
            if is_member then
                first = first or code
            elseif first then
                ranges, first = ranges .. char(first, 45, code - 1), nil
            end
        end
        RANGES['%' .. letter] = ranges
    end

    -- Return a pattern with ranges instead of classes. A malformed pattern stays malformed.
    local function without_classes(pattern)
        local parts, cursor, set_start = {}, 1, nil
        while cursor <= #pattern do
            local part = match(pattern, '^%%.', cursor) or sub(pattern, cursor, cursor)
            if not set_start then
                part = match(pattern, '^%%b..', cursor) or match(pattern, '^%[%^?', cursor) or part
                if sub(part, 1, 1) == '[' then set_start = cursor + #part end
                parts[#parts + 1] = RANGES[part] and '[' .. RANGES[part] .. ']' or part
            elseif part == ']' and cursor > set_start then
                parts[#parts + 1], set_start = part, nil
            else
                -- If a range ends with "%", the next character isn't a class.
                part = #part == 1 and (match(pattern, '^.%-%%.', cursor)
                    or match(pattern, '^.%-[^%]]', cursor)) or part
                parts[#parts + 1] = RANGES[part] or part
            end
            cursor = cursor + #part
        end
        return concat(parts)
    end
    local CACHED_MAX = 200
    local cache, cached_count = {}, 0
    local function cached_without_classes(pattern)
        local found = cache[pattern] or without_classes(pattern)
        if not cache[pattern] and #pattern <= CACHED_MAX then
            if cached_count == CACHED_MAX then cache, cached_count = {}, 0 end
            cache[pattern], cached_count = found, cached_count + 1
        end
        return found
    end
    for _, name in ipairs{'find', 'match', 'gmatch', 'gfind', 'gsub'} do
        local plain = string[name]
        string_library[name] = function(...)
            local text, pattern, _, is_literal = ...
            check_pattern(pattern)
            if type(pattern) ~= 'string' or name == 'find' and is_literal
                    or not find(pattern, '%', 1, true) then
                return plain(...)
            end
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

