"""Key specs, which locate the keys in a command's arguments for routing and COMMAND INFO.

A key spec defines where the keys start (at a fixed position or after a keyword) and which of the
following arguments are keys (a range with a step, or a number given by a count argument).

* Position 0 is the command name. A subcommand name also occupies a position.
* `key_positions` is strict, and is used for COMMAND GETKEYS. The functions returned by
  `compile_key_finder` are used for routing and never raise. A request whose keys can't be
  determined is treated as keyless, so it runs on this node and the command itself reports the
  error.
* Some commands can't be described by a spec: SORT accepts STORE anywhere, and MIGRATE takes an
  empty key before KEYS. `with_custom_finder` attaches a custom function to find their keys, while
  clients still see the spec.
"""

from collections.abc import Callable, Sequence
from itertools import pairwise

from attrs import evolve, field, frozen

#: A callable that takes a command's arguments and returns the positions of its keys.
CustomKeyFinder = Callable[[Sequence[bytes]], Sequence[int]]
#: A callable that takes a command's arguments and returns its keys.
KeyFinder = Callable[[Sequence[bytes]], Sequence[bytes]]


class InvalidKeySpecError(Exception):
    """Raised when a command's arguments don't match its key spec."""


@frozen
class BeginAtIndex:
    """The keys start at a fixed position."""

    position: int


@frozen
class BeginAfterKeyword:
    """The keys follow a keyword, searched for from `start_from` (backward if negative)."""

    keyword: str
    start_from: int


@frozen
class BeginUnknown:
    """The start of the keys can't be described by a spec."""


@frozen
class FindRange:
    """A range of keys ending at `last_key`, relative to the start (or the end, if negative).

    If `last_key` is -1, the number of remaining arguments is divided by `limit`. For example, 2
    means that the first half are keys.
    """

    last_key: int
    key_step: int
    limit: int


@frozen
class FindByKeyCount:
    """An argument gives the number of keys. Both positions are relative to the start."""

    key_count_index: int
    first_key: int
    key_step: int


@frozen
class FindUnknown:
    """The positions of the keys can't be described by a spec."""


@frozen
class KeySpec:
    """The description of one group of keys in a command's arguments."""

    flags: tuple[str, ...]
    begin_search: BeginAtIndex | BeginAfterKeyword | BeginUnknown
    find: FindRange | FindByKeyCount | FindUnknown
    notes: str = ""
    custom_finder: CustomKeyFinder | None = field(default=None, eq=False, repr=False)

    def has_flag(self, name: str) -> bool:
        """Return whether the spec has the flag, as given or in lowercase."""
        return name in self.flags or name.lower() in self.flags


def single_key_spec(position: int, *flags: str, notes: str = "") -> KeySpec:
    """Return a spec for a single key at a fixed position."""
    return KeySpec(flags, BeginAtIndex(position), FindRange(0, 1, 0), notes)


def key_range_spec(
    first: int, *flags: str, last: int = -1, step: int = 1, limit: int = 0, notes: str = ""
) -> KeySpec:
    """Return a spec for the keys from `first` to `last`.

    `last` is relative to `first`, or to the end of the arguments if it is negative.
    """
    return KeySpec(flags, BeginAtIndex(first), FindRange(last, step, limit), notes)


def keynum_spec(position: int, *flags: str, first_key: int = 1, step: int = 1) -> KeySpec:
    """Return a spec for keys that follow a key count at `position`."""
    return KeySpec(flags, BeginAtIndex(position), FindByKeyCount(0, first_key, step))


def keyword_key_spec(
    keyword: str, start_from: int, find: FindRange | FindByKeyCount, *flags: str, notes: str = ""
) -> KeySpec:
    """Return a spec for keys that follow a keyword."""
    return KeySpec(flags, BeginAfterKeyword(keyword, start_from), find, notes)


def unknown_key_spec(*flags: str, notes: str = "") -> KeySpec:
    """Return a spec for keys whose positions can't be described."""
    return KeySpec(flags, BeginUnknown(), FindUnknown(), notes)


def with_custom_finder(spec: KeySpec, custom_finder: CustomKeyFinder) -> KeySpec:
    """Return a copy of the spec that uses a custom key finder. Clients see no difference."""
    return evolve(spec, custom_finder=custom_finder)


def _maybe_first_key_position(spec: KeySpec, args: Sequence[bytes]) -> int | None:
    """Return the position at which a spec's keys start, or None if it can't be found."""
    begin = spec.begin_search
    if isinstance(begin, BeginAtIndex):
        return begin.position
    if isinstance(begin, BeginUnknown):
        return None
    count = len(args)
    if begin.start_from > 0:
        positions = range(begin.start_from, count - 1)
    else:
        # Search backward, stopping short of the first argument.
        positions = range(count + begin.start_from, 1, -1)
    keyword = begin.keyword.encode().upper()
    for position in positions:
        if position < count and args[position].upper() == keyword:
            return position + 1
    return None


def _positions_from_start(
    spec: KeySpec, args: Sequence[bytes], first: int, *, is_only_spec: bool
) -> range:
    """Return the key positions for a spec that starts at `first`.

    `is_only_spec` means that the command has no other specs.
    """
    count = len(args)
    find = spec.find
    if isinstance(find, FindRange):
        if find.last_key >= 0:
            last = first + find.last_key
        elif find.limit:
            last = first + (count - first) // find.limit + find.last_key
        else:
            last = count + find.last_key
    elif isinstance(find, FindByKeyCount):
        number_at = first + find.key_count_index
        if number_at >= count:
            raise InvalidKeySpecError
        key_count = _parse_key_count_untrusted(args[number_at])
        first += find.first_key
        if key_count == 0 and is_only_spec:
            # `EVAL script 0` is valid and has no keys, but `ZUNIONSTORE key 0` is invalid.
            return range(0)
        last = first + (key_count - 1) * find.key_step
    else:
        raise InvalidKeySpecError
    if first == count and last == count - 1 and not is_only_spec:
        # A trailing range may be empty, as in `PFMERGE key`.
        return range(0)
    if last >= count or last < first:
        raise InvalidKeySpecError
    return range(first, last + 1, find.key_step)


def _parse_key_count_untrusted(arg: bytes) -> int:
    # Nine digits are enough for any real request, and keep int() cheap.
    if not arg.isdigit() or len(arg) > 9:
        raise InvalidKeySpecError
    return int(arg)


def _positions_of(spec: KeySpec, args: Sequence[bytes], *, is_only_spec: bool) -> Sequence[int]:
    if spec.custom_finder is not None:
        return spec.custom_finder(args)
    first = _maybe_first_key_position(spec, args)
    return (
        () if first is None else _positions_from_start(spec, args, first, is_only_spec=is_only_spec)
    )


def key_positions(specs: Sequence[KeySpec], args: Sequence[bytes]) -> list[tuple[int, KeySpec]]:
    """Return each key's position and spec. Raise InvalidKeySpecError for bad arguments.

    Arguments flagged `NOT_KEY`, such as shard channels, are omitted, although they are used for
    routing.
    """
    is_only_spec = len(specs) == 1
    return [
        (position, spec)
        for spec in specs
        if not spec.has_flag("NOT_KEY")
        for position in _positions_of(spec, args, is_only_spec=is_only_spec)
    ]


def legacy_key_range(specs: Sequence[KeySpec]) -> tuple[int, int, int]:
    """Return the legacy (first key, last key, step) fields of COMMAND INFO.

    A single range is returned unchanged. With several ranges, adjacent ones with step 1 are merged,
    and the rest are omitted because three numbers can't represent them.
    """
    if len(specs) == 1 and _is_fixed_index_range(specs[0]):
        first, last, step = _first_last_step(specs[0])
        return first, last, step
    joined: list[tuple[int, int]] = []
    for spec in specs:
        if not _is_fixed_index_range(spec):
            continue
        first, last, step = _first_last_step(spec)
        follows = not joined or joined[-1][1] == first - 1
        if step == 1 and follows:
            joined.append((first, last))
    if not joined:
        return 0, 0, 0
    return joined[0][0], joined[-1][1], 1


def key_range_for_core(specs: Sequence[KeySpec]) -> tuple[int, int, int]:
    """Return (first key, last key, step) in the form that the node's core expects.

    The first value may be a special code: 0 if there are no keys, -2 if position 2 holds the number
    of keys that follow, -3 if the keys follow STREAMS, or -1 if only `compile_key_finder` can find
    them.
    """
    if not specs:
        return 0, 0, 1
    begin = specs[0].begin_search
    find = specs[0].find
    if len(specs) == 1 and begin == BeginAtIndex(2) and find == FindByKeyCount(0, 1, 1):
        return -2, -1, 1
    if isinstance(begin, BeginAfterKeyword) and begin.keyword == "STREAMS":
        return -3, -1, 1
    if has_movable_keys(specs) or any(
        spec.custom_finder is not None or (isinstance(spec.find, FindRange) and spec.find.limit)
        for spec in specs
    ):
        return -1, -1, 1
    return legacy_key_range(specs)


def has_movable_keys(specs: Sequence[KeySpec]) -> bool:
    """Return whether clients need COMMAND GETKEYS because the legacy range misses keys."""
    if any(spec.has_flag("INCOMPLETE") or not _is_fixed_index_range(spec) for spec in specs):
        return True
    if len(specs) < 2:
        return False
    numbers = [_first_last_step(spec) for spec in specs]
    has_steps = any(step != 1 for _, _, step in numbers)
    return has_steps or any(before[1] != after[0] - 1 for before, after in pairwise(numbers))


def _is_fixed_index_range(spec: KeySpec) -> bool:
    return isinstance(spec.begin_search, BeginAtIndex) and isinstance(spec.find, FindRange)


def _first_last_step(spec: KeySpec) -> tuple[int, int, int]:
    """Return (first key, last key, step) for a range. A negative last counts from the end."""
    assert isinstance(spec.begin_search, BeginAtIndex)
    assert isinstance(spec.find, FindRange)
    first, last = spec.begin_search.position, spec.find.last_key
    return first, last if last < 0 else first + last, spec.find.key_step


def compile_key_finder(specs: Sequence[KeySpec]) -> KeyFinder:
    """Return a function that extracts a command's routing keys, optimized for common cases."""
    if len(specs) == 1:
        simple = _maybe_slicing_finder(specs[0])
        if simple is not None:
            return simple

    is_only_spec = len(specs) == 1

    def find_keys(args: Sequence[bytes]) -> Sequence[bytes]:
        found: list[bytes] = []
        for spec in specs:
            if spec.custom_finder is None and isinstance(spec.find, FindUnknown):
                continue
            try:
                positions = _positions_of(spec, args, is_only_spec=is_only_spec)
            except InvalidKeySpecError:
                return ()
            found += [args[position] for position in positions]
        return found

    return find_keys


def _maybe_slicing_finder(spec: KeySpec) -> KeyFinder | None:
    """Return a finder that just slices the arguments, or None if that isn't sufficient."""
    if spec.custom_finder is not None or not _is_fixed_index_range(spec):
        return None
    assert isinstance(spec.find, FindRange)
    if spec.find.limit:
        return None
    first, last, step = _first_last_step(spec)
    if first == 1 and last == 1:
        return lambda args: args[1:2]
    end = last + 1 or None
    if step == 1:
        return lambda args: args[first:end]
    return lambda args: args[first:end:step]
