"""Commands that inspect vector sets and their elements."""

from bisect import bisect_left, bisect_right
from typing import Any, Final

from ....extension import (
    Error,
    Status,
    budget,
    command,
    parse_integer,
    random_generator,
    wrong_arity,
)
from .vectors import VectorSet

#: Memory used per member in a reply, excluding its name.
_REPLY_MEMBER_OVERHEAD_BYTES: Final = 16


@command("VCARD key", "readonly fast", complexity="O(1)")
def vcard(found: VectorSet | None) -> int:
    """Returns the number of elements in a vector set."""
    return 0 if found is None else len(found.element_names)


@command("VDIM key", "readonly fast", complexity="O(1)")
def vdim(found: VectorSet | None) -> int:
    """Returns the number of dimensions of the vectors in a set."""
    if found is None:
        raise Error("key does not exist")
    return found.dimensions


@command("VEMB key element [RAW]", "readonly fast", complexity="O(D), D dimensions")
def vemb(found: VectorSet | None, element: bytes, *options: bytes) -> list[Any] | None:
    """Returns the vector of an element, or its stored representation with RAW."""
    if options and options[0].upper() != b"RAW":
        raise Error("invalid option")
    if found is None or element not in found.row_index_by_name:
        return None
    if not options:
        numbers: list[float] = found.vector(element).tolist()
        return numbers
    row, norm, max_component = found.raw_vector_data(element)
    reply = [Status(found.encoding.name), row, norm]
    if found.encoding.name == b"int8":
        reply.append(max_component)
    return reply


@command("VGETATTR key element", "readonly fast", complexity="O(1)")
def vgetattr(found: VectorSet | None, element: bytes) -> bytes | None:
    """Returns the JSON attributes of an element."""
    return None if found is None else found.attributes.get(element)


@command("VISMEMBER key element", "readonly", complexity="O(1)")
def is_member(found: VectorSet | None, element: bytes) -> bool:
    """Returns whether an element is in a vector set."""
    return found is not None and element in found.row_index_by_name


@command("VINFO key", "readonly fast", complexity="O(1)")
def vinfo(found: VectorSet | None) -> dict[Status, Status | int] | None:
    """Returns the properties of a vector set."""
    if found is None:
        return None
    properties = {
        b"quant-type": Status(found.encoding.name),
        b"hnsw-m": found.hnsw_m,
        b"vector-dim": found.dimensions,
        b"projection-input-dim": 0
        if found.projection_matrix is None
        else found.projection_matrix.shape[1],
        b"size": len(found.element_names),
        # There is no graph, but VLINKS shows one layer.
        b"max-level": 0,
        b"attributes-count": len(found.attributes),
        b"vset-uid": found.uid,
        b"hnsw-max-node-uid": found.add_or_update_count,
    }
    return {Status(name): value for name, value in properties.items()}


@command("VRANDMEMBER key [count]", "readonly", complexity="O(N), N returned elements")
def vrandmember(found: VectorSet | None, *args: bytes) -> bytes | list[bytes] | None:
    """Returns random elements of a vector set; with a negative count, they can repeat."""
    if len(args) > 1:
        raise wrong_arity("vrandmember")
    if not args:
        return None if found is None else random_generator().choice(found.element_names)
    requested_count = parse_integer(args[0])
    if requested_count is None:
        raise Error("COUNT value is not an integer")
    if found is None or not requested_count:
        return []
    if requested_count > 0:
        return random_generator().sample(
            found.element_names, min(requested_count, len(found.element_names))
        )
    budget().spend(-requested_count, -requested_count * _REPLY_MEMBER_OVERHEAD_BYTES)
    return [random_generator().choice(found.element_names) for _ in range(-requested_count)]


@command("VRANGE key start:string end:string [count]", "readonly", complexity="O(log N + M)")
def vrange(found: VectorSet | None, start: bytes, end: bytes, *args: bytes) -> list[bytes]:
    """Returns the elements of a vector set in a lexicographic range."""
    if len(args) > 1:
        raise wrong_arity("vrange")
    for bound, name, open_ended in ((start, "start", b"-"), (end, "end", b"+")):
        if bound in (b"-", b"+") and bound != open_ended:
            raise Error("'-' can only be used as first argument, '+' only as second")
        if bound != open_ended and (len(bound) < 2 or bound[:1] not in (b"[", b"(")):
            raise Error(f"invalid {name} range format")
    limit = parse_integer(args[0]) if args else -1
    if limit is None:
        raise Error("invalid COUNT value")
    if found is None:
        return []
    names = found.sorted_names()
    first = 0
    last = len(found.element_names)
    if start != b"-":
        first = (bisect_left if start[:1] == b"[" else bisect_right)(names, start[1:])
    if end != b"+":
        last = (bisect_right if end[:1] == b"[" else bisect_left)(names, end[1:])
    return names[first:last] if limit < 0 else names[first : min(last, first + limit)]
