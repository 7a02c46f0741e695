"""Parse and format floating-point numbers, and add them as INCRBYFLOAT does."""

from libc.math cimport INFINITY, copysign, fabs, floor, frexp
from libc.stdio cimport snprintf
from libc.stdlib cimport atoi

from ..values.numbers import parse_float

cdef extern from *:
    ctypedef unsigned long long uint128_t "unsigned __int128"

cdef extern from "Python.h":
    double PyOS_string_to_double(const char *text, char **end, PyObject *overflow) except? -1
    char *PyOS_double_to_string(
        double value, char format, int precision, int flags, int *kind) except NULL
    void PyMem_Free(void *at)

cdef extern from "system.h":
    int format_sum(char *text, size_t size, const char *one, const char *other)

cdef enum:
    DECIMAL_LENGTH_MAX = 32
    # The buffer size for the sum of two such numbers, with 17 decimal places.
    SUM_LENGTH_MAX = 64
    # The buffer size for any double in its shortest form.
    DOUBLE_LENGTH_MAX = 40
    # The `long double` of x86 represents all integers with this many digits.
    EXACT_LONG_DOUBLE_DIGITS = 19

cdef double TWO_TO_THE_52 = 4503599627370496.0
cdef double TWO_TO_THE_53 = 9007199254740992.0
cdef double TWO_TO_THE_62 = 4611686018427387904.0
cdef double TWO_TO_THE_MINUS_10 = 0.0009765625

cdef struct Decimal:
    # Represents `number` * 10 ** `exponent`, where `number` has no trailing zeros.
    int64_t number
    int exponent


cdef bint copy_decimal(Slice *arg, char *text) noexcept:
    """Copy a simple decimal, such as -1.5, as a C string. Return False for other input."""
    cdef size_t index
    cdef int points = 0
    cdef int digit_count = 0
    if arg.size >= DECIMAL_LENGTH_MAX:
        return False
    for index in range(arg.size):
        if arg.at[index] == c"." and not points:
            points += 1
        elif c"0" <= arg.at[index] <= c"9":
            digit_count += 1
        elif index or arg.at[index] != c"-":
            return False
        text[index] = arg.at[index]
    text[arg.size] = 0
    return digit_count > 0


cdef bint read_decimal(Slice *arg, double *number) noexcept:
    """Parse a simple decimal. Return False unless it is short enough to be converted exactly."""
    cdef int64_t significand = 0
    cdef double power = 1
    cdef bint is_negative = arg.size > 0 and arg.at[0] == c"-"
    cdef bint has_point = False
    cdef size_t index
    cdef int count = 0
    if arg.size > 17:
        return False
    for index in range(is_negative, arg.size):
        if c"0" <= arg.at[index] <= c"9":
            significand = 10 * significand + arg.at[index] - c"0"
            count += 1
            if has_point:
                power *= 10
        elif arg.at[index] == c"." and not has_point:
            has_point = True
        else:
            return False
    number[0] = copysign(significand / power, -1 if is_negative else 1)
    return 0 < count <= 15


cdef bint read_double(Slice arg, double *number) except -1:
    """Parse a float as most commands do. Return False if it is invalid."""
    cdef char text[DECIMAL_LENGTH_MAX]
    if read_decimal(&arg, number):
        return True
    if copy_decimal(&arg, text):
        number[0] = PyOS_string_to_double(text, NULL, NULL)
        if number[0] != 0:
            return True
    found = parse_float(copy_to_bytes(&arg))
    if found is None:
        return False
    number[0] = found
    return True


cdef int64_t read_plain_timeout_ms(Slice text) noexcept:
    """Convert seconds such as 5 or 0.25, as `timeouts.py` does. Return -1 for unusual input."""
    cdef char digits[DECIMAL_LENGTH_MAX]
    cdef long double significand = 0
    cdef long double power = 1
    cdef long double milliseconds
    cdef int64_t whole_ms
    cdef bint has_point = False
    cdef size_t index
    if text.size > EXACT_LONG_DOUBLE_DIGITS or not copy_decimal(&text, digits) or digits[0] == c"-":
        return -1
    for index in range(text.size):
        if digits[index] == c".":
            has_point = True
        else:
            significand = 10 * significand + (digits[index] - c"0")
            power *= 10 if has_point else 1
    milliseconds = significand / power * 1000
    if milliseconds >= 1e12:
        return -1
    # Round up without ceill(), which returns wrong results in the Windows build.
    whole_ms = <int64_t>milliseconds
    return whole_ms + 1 if whole_ms < milliseconds else whole_ms


def bytes_to_float(bytes text not None):
    cdef double number = 0
    return number if read_double(bytes_to_slice(text), &number) else None


cdef Decimal shortest_decimal(double value) noexcept:
    """Return the shortest decimal that round-trips to `value`, a non-integer of at least 2**-10.

    The value is `mantissa` / 2**shift. At a precision where decimals are spaced more widely than
    doubles, there is at most one candidate. With one more digit there are several, and the nearest
    is chosen.
    """
    cdef int binary_exponent = 0
    cdef uint128_t mantissa = <uint128_t>(frexp(value, &binary_exponent) * TWO_TO_THE_53)
    cdef int shift = 53 - binary_exponent
    cdef uint128_t unit = <uint128_t>1 << shift
    cdef uint128_t power = 1
    cdef int places = 0
    while power * 10 <= unit:
        power = power * 10
        places += 1
    # `scaled` is the value in units of the last decimal place, as a fraction of `unit`. On that
    # scale, adjacent doubles are `power` apart.
    cdef uint128_t scaled = mantissa * power
    cdef uint128_t fraction = scaled & (unit - 1)
    cdef uint128_t error = unit - fraction if fraction > unit // 2 else fraction
    # A parser rounds a decimal halfway between two doubles to the one with an even mantissa.
    if error * 2 < power or (error * 2 == power and not mantissa & 1):
        return make_decimal(<int64_t>((scaled + unit // 2) >> shift), -places)
    return make_decimal(divide_rounding_to_even(scaled * 10, shift), -places - 1)


cdef inline int64_t divide_rounding_to_even(uint128_t number, int shift) noexcept:
    """Return the integer nearest to `number` / 2**shift."""
    cdef uint128_t unit = <uint128_t>1 << shift
    cdef uint128_t fraction = number & (unit - 1)
    cdef int64_t whole = <int64_t>(number >> shift)
    if fraction * 2 > unit or (fraction * 2 == unit and whole & 1):
        return whole + 1
    return whole


cdef inline Decimal make_decimal(int64_t number, int exponent) noexcept:
    """Return `number` * 10 ** `exponent`, with the trailing zeros moved to the exponent."""
    while number and number % 10 == 0:
        number //= 10
        exponent += 1
    return Decimal(number, exponent)


cdef Decimal parse_decimal(const char *text) noexcept:
    """Parse the `repr` of a positive float, such as 0.0005 or 1.5e+20."""
    cdef int64_t number = 0
    cdef int places = 0
    cdef bint has_point = False
    while text[0] and text[0] != c"e":
        if text[0] == c".":
            has_point = True
        else:
            number = 10 * number + text[0] - c"0"
            if has_point:
                places += 1
        text += 1
    cdef int exponent = atoi(text + 1) if text[0] else 0
    return make_decimal(number, exponent - places)


cdef int format_decimal(char *text, Decimal decimal) noexcept:
    """Format a decimal in fixed or scientific notation, as Redis would. Return its length."""
    cdef char buffer[INTEGER_TEXT_BYTES]
    cdef int size = format_digits(buffer + INTEGER_TEXT_BYTES, decimal.number)
    cdef const char *digits = buffer + INTEGER_TEXT_BYTES - size
    cdef int exponent = decimal.exponent
    cdef int whole_digits = size + exponent
    cdef int scientific_exponent = whole_digits - 1
    if 0 <= exponent <= 7:  # 1200
        memcpy(text, digits, size)
        memset(text + size, c"0", exponent)
        return whole_digits
    if exponent > 0 or (exponent <= -7 and not -4 < scientific_exponent < 4):  # 1.2e+30
        return format_scientific(text, digits, size, scientific_exponent)
    if whole_digits > 0:  # 1.2
        memcpy(text, digits, whole_digits)
        text[whole_digits] = c"."
        memcpy(text + whole_digits + 1, digits + whole_digits, size - whole_digits)
        return size + 1
    cdef int prefix_size = 2 - whole_digits  # 0.0012
    memset(text, c"0", prefix_size)
    text[1] = c"."
    memcpy(text + prefix_size, digits, size)
    return prefix_size + size


cdef int format_scientific(char *text, const char *digits, int size, int exponent) noexcept:
    """Write the digits with a point after the first one, and the exponent. Return the length."""
    cdef char buffer[INTEGER_TEXT_BYTES]
    cdef int exponent_size = format_digits(
        buffer + INTEGER_TEXT_BYTES, -exponent if exponent < 0 else exponent)
    cdef char *at = text + 1
    text[0] = digits[0]
    if size > 1:
        at[0] = c"."
        memcpy(at + 1, digits + 1, size - 1)
        at += size
    at[0] = c"e"
    at[1] = c"-" if exponent < 0 else c"+"
    memcpy(at + 2, buffer + INTEGER_TEXT_BYTES - exponent_size, exponent_size)
    return at + 2 + exponent_size - text


cdef int write_double(char *text, double number) except -1:
    """Write the shortest representation of a double, as Redis does, and return its length.

    `format_double_shortest` is the Python equivalent.
    """
    cdef char digit_buffer[24]
    cdef char *written
    cdef double positive = fabs(number)
    cdef Decimal decimal
    cdef int size
    cdef int sign = copysign(1, number) < 0
    text[0] = c"-"
    text += sign
    if floor(positive) == positive and positive <= TWO_TO_THE_62:
        size = format_digits(digit_buffer + 24, <int64_t>positive)
        memcpy(text, digit_buffer + 24 - size, size)
        return sign + size
    if positive == INFINITY:
        memcpy(text, b"inf", 3)
        return sign + 3
    if TWO_TO_THE_MINUS_10 <= positive < TWO_TO_THE_52:
        decimal = shortest_decimal(positive)
    else:
        written = PyOS_double_to_string(positive, c"r", 0, 0, NULL)
        decimal = parse_decimal(written)
        PyMem_Free(written)
    return sign + format_decimal(text, decimal)


cdef int add_double(Buffer *buffer, double number, bint is_resp3) except -1:
    """Append a double as a reply."""
    cdef char text[DOUBLE_LENGTH_MAX]
    cdef int size = write_double(text, number)
    if not is_resp3:
        return add_bulk(buffer, text, size)
    add(buffer, b",", 1)
    add(buffer, text, size)
    return add(buffer, b"\r\n", 2)


cdef int trimmed_size(char *text, int size) noexcept:
    """Return the length without trailing fractional zeros, and turn `-0` into `0`."""
    while text[size - 1] == c"0":
        size -= 1
    if text[size - 1] == c".":
        size -= 1
    if size == 2 and text[0] == c"-" and text[1] == c"0":
        text[0] = c"0"
        size = 1
    return size


cdef int add_decimals(Slice *number, Slice *more, char *text) noexcept:
    """Format a sum as Redis does on x86-64. Return its length, or 0 if Python must do it."""
    cdef char one[DECIMAL_LENGTH_MAX]
    cdef char other[DECIMAL_LENGTH_MAX]
    cdef int size
    if not copy_decimal(number, one) or not copy_decimal(more, other):
        return 0
    size = format_sum(text, SUM_LENGTH_MAX, one, other)
    return trimmed_size(text, size) if size else 0
