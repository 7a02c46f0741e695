"""`explain_key`: show where a key is stored and how it's used, or how a search is executed."""

from collections.abc import Iterator, Mapping, Sequence
from operator import itemgetter

from ...node.cluster_client.replies import TypedReply
from ...slots.hashing import hash_tag, key_slot
from ...slots.slotset import SlotSet
from ..admin.screen import format_count, format_size
from .connection import ClusterConnection
from .replies import Json, escape_unprintable, reply_text


def explain_key(client: ClusterConnection, key: bytes) -> dict[str, Json]:
    """Collect information about a key."""
    tag = hash_tag(key)
    slot = key_slot(key)
    found: dict[str, Json] = {
        "key": key.decode(errors="backslashreplace"),
        "hash_tag": None if tag == key else tag.decode(errors="backslashreplace"),
        "slot": slot,
        **_slot_primary_and_replicas(client, slot),
    }
    # The first command connects to the node that serves the key.
    kind = client.call_on_own_behalf("TYPE", key)
    if kind.is_error:
        return {**found, "error": reply_text(kind)}
    found["exists"] = reply_text(kind) != "none"
    if not found["exists"]:
        return found
    ttl_ms = _as_int(client.call_on_own_behalf("PTTL", key))
    return {
        **found,
        "type": reply_text(kind),
        "encoding": reply_text(client.call_on_own_behalf("OBJECT", "ENCODING", key)),
        "memory_bytes": _as_int(client.call_on_own_behalf("MEMORY", "USAGE", key)),
        "expires_in_s": None if ttl_ms is None or ttl_ms < 0 else ttl_ms / 1000,
        # Servers support only one of these, depending on maxmemory-policy.
        "idle_s": _as_int(client.call_on_own_behalf("OBJECT", "IDLETIME", key)),
        "uses": _as_int(client.call_on_own_behalf("OBJECT", "FREQ", key)),
    }


def _as_int(reply: TypedReply) -> int | None:
    return reply.value if isinstance(reply.value, int) else None


def _slot_primary_and_replicas(client: ClusterConnection, slot: int) -> dict[str, Json]:
    """Return a slot's primary and replicas, or an empty dict for a standalone server."""
    reply = client.call_on_own_behalf("CLUSTER", "NODES")
    if reply.is_error:
        return {}
    for primary, slots, replicas in _parse_shards(reply):
        if slot in slots:
            return {"primary": primary, "replicas": replicas}
    return {"primary": None, "replicas": []}


def _parse_shards(nodes: TypedReply) -> Iterator[tuple[str, SlotSet, list[Json]]]:
    """Yield (primary, slots, replicas) for each shard with slots in a CLUSTER NODES reply."""
    rows = [line.split() for line in reply_text(nodes).splitlines()]
    for node_id, address, flags, _primary, *rest in rows:
        ranges = " ".join(token for token in rest[4:] if not token.startswith("["))
        if "master" in flags and ranges:
            replicas: list[Json] = [_strip_bus_port(row[1]) for row in rows if row[3] == node_id]
            yield _strip_bus_port(address), SlotSet.of_text(ranges), replicas


def _strip_bus_port(text: str) -> str:
    return text.partition("@")[0]


def format_key_explanation(found: Mapping[str, Json]) -> str:
    """Format the result of `explain_key`."""
    tag = found["hash_tag"]
    why = "of the whole key" if tag is None else f"of the hash tag {tag!r}"
    lines = [f"slot      {found['slot']}, the hash {why}"]
    if "primary" in found:
        replicas = found["replicas"]
        assert isinstance(replicas, list)
        more = f"; replicas: {', '.join(map(str, replicas)) or 'none'}"
        lines.append(
            f"primary   {found['primary']}{more}" if found["primary"] else "primary   none"
        )
    if "error" in found:
        return "\n".join([*lines, f"(error) {found['error']}"])
    if not found["exists"]:
        return "\n".join([*lines, "value     the key does not exist"])
    memory = found["memory_bytes"]
    expires = found["expires_in_s"]
    idle = found["idle_s"]
    value = f"{found['type']}, stored as {found['encoding']}"
    if isinstance(memory, int):
        value += f", {format_size(memory)}"
    lines.append(f"value     {value}")
    lines.append(f"expires   {'never' if expires is None else f'in {expires:g} s'}")
    if idle is not None:
        lines.append(f"last use  {idle} s ago")
    if found["uses"] is not None:
        lines.append(f"uses      {found['uses']} on a logarithmic scale up to 255")
    return "\n".join(lines)


# --- searches ------------------------------------------------------------------------------------


def explain_search(client: ClusterConnection, args: Sequence[bytes]) -> dict[str, Json]:
    """Return the execution plan of FT.SEARCH with these arguments, without running it."""
    nodes = client.call_on_own_behalf("CLUSTER", "NODES")
    plan = client.call_on_own_behalf("FT.EXPLAIN", *args)
    shards: list[Json] = [
        {"primary": primary, "slots": len(slots)}
        for primary, slots, _ in sorted(
            () if nodes.is_error else _parse_shards(nodes), key=itemgetter(0)
        )
    ]
    return {
        "node": str(client.address),
        "shards": shards,
        "error" if plan.is_error else "plan": reply_text(plan),
    }


def format_search_explanation(found: Mapping[str, Json]) -> str:
    """Format the result of `explain_search`."""
    shards = found["shards"]
    assert isinstance(shards, list)
    task = f"queries {format_count(len(shards), 'shard')} and merges the top results"
    lines = [f"node      {found['node']} {task if shards else 'searches its own keys'}"]
    for shard in shards:
        assert isinstance(shard, dict)
        assert isinstance(shard["slots"], int)
        lines.append(
            f"shard     {shard['primary']} searches {format_count(shard['slots'], 'slot')}"
        )
    if "error" in found:
        return "\n".join([*lines, f"(error) {found['error']}"])
    steps = map(escape_unprintable, str(found["plan"]).splitlines())
    return "\n".join([*lines, "plan      " + "\n          ".join(steps)])
