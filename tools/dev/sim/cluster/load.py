"""The clients of a random run. They check each reply at the moment a node sends it."""

from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any, Final

from .checks import stored_writes
from .checks.all import InvariantChecks
from .checks.ledger import REGISTER_TTL_S
from .checks.stored_writes import TRACKED_TAGS, UNTRACKED_KEY_MARKER, WRITE_TOKEN_BYTES
from .clients import Argument, Client, NoReplyError, ReplyCallback, SimCoroutine
from .cluster import Cluster, Node
from .history import OperationRecord
from .swarm import ClusterKind, Settings

#: The strings to which clients append, after the tag.
APPEND_KEY_SUFFIXES: Final = ("log1", "log2")
#: The key of each slot that every replica receives before the first fault.
_FIRST_KEY_SUFFIX: Final = "first"
_MAX_CLIENTS: Final = 14
_MAX_REGISTER_KEYS: Final = 3
_DOUBLE_APPEND_SCRIPT: Final = (
    "return {redis.call('APPEND', KEYS[1], ARGV[1]), redis.call('APPEND', KEYS[2], ARGV[2])}"
)
#: For each type: the commands that add a token, and that read all tokens.
_COLLECTION_COMMANDS: Final[Sequence[tuple[str, Sequence[Argument | None], Sequence[Argument]]]] = (
    ("list", ("RPUSH", None), ("LRANGE", 0, -1)),
    ("set", ("SADD", None), ("SMEMBERS",)),
    ("hash", ("HSET", None, 1), ("HKEYS",)),
    ("zset", ("ZADD", 1, None), ("ZRANGE", 0, -1)),
)

#: Sends one request for a tag, and returns the last reply.
_RequestSender = Callable[[Client, str], SimCoroutine[Any]]


class ClientLoad:
    """Sends requests at a steady rate, and in bursts at the moments that matter."""

    def __init__(self, cluster: Cluster, settings: Settings, checks: InvariantChecks) -> None:
        self._cluster = cluster
        self._settings = settings
        self._checks = checks
        self._rng = Random(f"load {cluster.seed}")
        #: The operations on the strings in `APPEND_KEY_SUFFIXES`, for the linearizability check.
        self.append_records: list[OperationRecord] = []
        #: The latest acknowledged write in each slot.
        self.last_acked_write_by_tag: dict[str, OperationRecord] = {}
        #: The time, the tag and the error of each request that failed.
        self.errors: list[tuple[float, str, Exception]] = []
        #: The node and the time of each request that ignored the slot map.
        self.requests_sent_to_node: set[tuple[Node, float]] = set()
        self.is_paused = False
        self._idle_clients: list[Client] = []
        self._slot_owners: dict[int, str] = {}
        self._busy_client_count = 0
        self._last_write_serial = 0
        self._idle_register_keys: dict[str, list[str]] = {tag: [] for tag in TRACKED_TAGS}
        self._created_keys: dict[str, list[str]] = {tag: [] for tag in TRACKED_TAGS}
        self._request_weights: dict[_RequestSender, float] = {
            self._append: 6,
            self._read_append_keys: 4,
            self._append_in_transaction: 2,
            self._append_in_script: 2 * settings.uses_scripts,
            self._read_or_write_collection: 4,
            self._create_keys: 1,
            self._read_created_keys: 1.5,
            self._read_from_replica: 2,
            self._read_or_write_register: 5,
            self._write_and_check_wait: 1.5 * (settings.kind is not ClusterKind.DURABLE),
            self._write_on_readonly_connection: 0.5,
            self._write_untracked_key: 3,
        }

    def start(self) -> None:
        """Write the first keys of each slot, and start the background requests."""
        for tag in TRACKED_TAGS:
            for request in (
                partial(self._create_keys, suffixes=[_FIRST_KEY_SUFFIX]),
                self._create_keys,
                self._append,
                self._read_or_write_register,
            ):
                self._cluster.run_to_completion(self._run_on_idle_client(request, tag))
        self._cluster.run(0.1)  # Let the replicas receive them.
        self._cluster.spawn(self._send_steadily())
        self._cluster.spawn(self._block_on_lists())

    def pause(self) -> None:
        """Stop sending requests, and run until the last ones are complete."""
        self.is_paused = True
        self._cluster.run_until(lambda: not self._busy_client_count)
        for client in self._idle_clients:
            client.disconnect_all()

    def send_burst(self, tag: str, count: int) -> None:
        """Send requests as fast as the network allows, to hit windows of one round trip."""
        cluster = self._cluster
        for number in range(count):
            cluster.call_at(
                cluster.now + number * cluster.latency_s * 1.5, self._send_random_request, tag
            )

    def write(self, tag: str) -> None:
        """Send one APPEND."""
        self._send(self._append, tag)

    def write_each_kind(self, tag: str) -> None:
        """Send several kinds of writes, and a read, at the same moment."""
        both = (
            self._append_in_script if self._settings.uses_scripts else self._append_in_transaction
        )
        for request in (self._append, self._read_or_write_register, both, self._read_append_keys):
            self._send(request, tag)

    def send_to_node(self, node: Node, tag: str) -> None:
        """Send a write and a read to one node, as a client with an outdated slot map would."""
        for request in (self._append, self._read_append_keys):
            self._send(request, tag, node)

    def _send_steadily(self) -> SimCoroutine[None]:
        while True:
            self._send_random_request(self._rng.choice(TRACKED_TAGS))
            yield self._rng.expovariate(self._settings.requests_per_second)

    def _send_random_request(self, tag: str) -> None:
        if self._busy_client_count < _MAX_CLIENTS:
            (request,) = self._rng.choices(
                [*self._request_weights], [*self._request_weights.values()]
            )
            is_misdirected = self._rng.random() < 0.15
            node = self._rng.choice(self._cluster.nodes) if is_misdirected else None
            self._send(request, tag, node)

    def _send(self, request: _RequestSender, tag: str, node: Node | None = None) -> None:
        if not self.is_paused and self._busy_client_count < 3 * _MAX_CLIENTS:
            self._cluster.spawn(self._run_on_idle_client(request, tag, node))

    def _run_on_idle_client(
        self, request: _RequestSender, tag: str, node: Node | None = None
    ) -> SimCoroutine[None]:
        client = self._idle_clients.pop() if self._idle_clients else self._cluster.new_client()
        client.slot_owners = (
            self._slot_owners if node is None else {stored_writes.TRACKED_SLOTS[tag]: node.ip}
        )
        if node is not None:
            self.requests_sent_to_node.add((node, self._cluster.now))
        client.timeout_s = self._settings.node_timeout_s * (1 if node is None else 3) + 0.5
        self._busy_client_count += 1
        reply = yield from request(client, tag)
        if isinstance(reply, Exception):
            self.errors.append((self._cluster.now, tag, reply))
        self._busy_client_count -= 1
        self._idle_clients.append(client)

    def _call(
        self,
        client: Client,
        key: str,
        command: Sequence[Argument],
        check: Callable[[Node, Any], None],
    ) -> SimCoroutine[Any]:
        return client.send_following_redirects(
            key,
            lambda ip: client.call_node(ip, *command, on_reply_sent=self._reply_callback(check)),
        )

    def _reply_callback(self, check: Callable[[Node, Any], None]) -> ReplyCallback:
        return lambda ip, reply: check(self._cluster.node_at(ip), reply)

    def _new_token(self) -> bytes:
        self._last_write_serial += 1
        return stored_writes.token_for_write(self._last_write_serial)

    # --- strings ----------------------------------------------------------------------------------

    def _on_appended(self, node: Node, key: str, token: bytes, length: int, sent_s: float) -> None:
        counts = self._checks.on_write(node, key, token, sent_s)
        if token in self._checks.ledger.unredirected_writes:
            counts &= key not in self._checks.ledger.keys_on_both_sides
        earlier = self._checks.writes_request_must_see(key, sent_s)
        if counts and length <= len(earlier) * WRITE_TOKEN_BYTES:
            text = f"{node} appended to {key}, but without {len(earlier)} earlier writes"
            self._checks.violation_reporter.fail_job("lost write", text)
        record = OperationRecord(key, token, length, True, sent_s, self._cluster.now, node.name)
        self.append_records.append(record)
        tag = stored_writes.tag_of(key)
        previous = self.last_acked_write_by_tag.get(tag)
        self.last_acked_write_by_tag[tag] = record
        if previous is not None and previous.node_name != node.name:
            former = next(each for each in self._cluster.nodes if each.name == previous.node_name)
            self._cluster.call_at(
                self._cluster.now, self._cluster.spawn, self._probe_former_owner(former, tag)
            )

    def _probe_former_owner(self, former: Node, tag: str) -> SimCoroutine[None]:
        """Keep sending requests to the previous owner of a slot, while it still claims it."""
        for _ in range(5):
            self.send_to_node(former, tag)
            yield 0.35 * self._settings.node_timeout_s
            if former.has_opened_ports and not former.owns_key(tag):
                return

    def _append(self, client: Client, tag: str, token: bytes = b"") -> SimCoroutine[Any]:
        key = tag + self._rng.choice(APPEND_KEY_SUFFIXES)
        sent_s = self._cluster.now
        token = token or self._new_token()

        def check(node: Node, length: int) -> None:
            self._on_appended(node, key, token, length, sent_s)

        return self._call(client, key, ("APPEND", key, token), check)

    def _prepare_two_appends(
        self, tag: str
    ) -> tuple[dict[str, bytes], Callable[[Node, Any], None]]:
        tokens = {tag + name: self._new_token() for name in APPEND_KEY_SUFFIXES}
        sent_s = self._cluster.now

        def check(node: Node, lengths: Any) -> None:
            for (key, token), length in zip(tokens.items(), lengths, strict=True):
                if isinstance(length, int):
                    self._on_appended(node, key, token, length, sent_s)

        return tokens, check

    def _append_in_script(self, client: Client, tag: str) -> SimCoroutine[Any]:
        tokens, check = self._prepare_two_appends(tag)
        return self._call(
            client, tag, ("EVAL", _DOUBLE_APPEND_SCRIPT, 2, *tokens, *tokens.values()), check
        )

    def _append_in_transaction(self, client: Client, tag: str) -> SimCoroutine[Any]:
        tokens, check = self._prepare_two_appends(tag)
        # The slot may move between the last command and EXEC.
        pause_s = self._rng.choice([0, 10, 40]) * self._cluster.latency_s

        def send(ip: str) -> SimCoroutine[Any]:
            reply = yield from client.call_node(ip, "MULTI")
            for key, token in tokens.items():
                if not isinstance(reply, Exception):
                    reply = yield from client.call_on_same_connection("APPEND", key, token)
                    if str(reply).startswith("ASK"):
                        self._checks.ledger.unredirected_writes |= {*tokens.values()} - {token}
            if isinstance(reply, Exception):
                client.disconnect(ip)
                return reply
            yield pause_s
            return (
                yield from client.call_on_same_connection(
                    "EXEC", on_reply_sent=self._reply_callback(check)
                )
            )

        return client.send_following_redirects(tag, send)

    def _read_append_keys(self, client: Client, tag: str) -> SimCoroutine[Any]:
        keys = [
            tag + name for name in self._rng.sample(APPEND_KEY_SUFFIXES, self._rng.randint(1, 2))
        ]
        sent_s = self._cluster.now

        def check(node: Node, values: Sequence[bytes | None]) -> None:
            for key, value in zip(keys, (each or b"" for each in values), strict=True):
                self._checks.on_read(node, key, value, sent_s)
                now = self._cluster.now
                self.append_records.append(
                    OperationRecord(key, value, len(value), False, sent_s, now, node.name)
                )

        return self._call(client, tag, ("MGET", *keys), check)

    def _create_keys(
        self, client: Client, tag: str, suffixes: Sequence[str] = ()
    ) -> SimCoroutine[Any]:
        first = self._last_write_serial + 1
        sent_s = self._cluster.now
        suffixes = suffixes or [f"key{first + n}" for n in range(self._rng.choice([1, 1, 2]))]
        tokens = {tag + suffix: self._new_token() for suffix in suffixes}
        self._created_keys[tag] += tokens

        def check(node: Node, reply: bytes) -> None:
            for key, token in tokens.items():
                self._checks.on_write(node, key, token, sent_s)

        arguments: list[Argument] = [each for pair in tokens.items() for each in pair]
        return self._call(client, tag, ("MSET" if len(tokens) > 1 else "SET", *arguments), check)

    def _read_created_keys(self, client: Client, tag: str) -> SimCoroutine[Any]:
        """Read old and new keys together, which may be on different sides of an open slot."""
        created = self._created_keys[tag]
        sent_s = self._cluster.now
        keys = [*self._rng.sample(created, 2), created[-1]]

        def check(node: Node, values: Sequence[bytes | None]) -> None:
            for key, value in zip(keys, values, strict=True):
                self._checks.on_read(node, key, value or b"", sent_s)

        return self._call(client, tag, ("MGET", *keys), check)

    # --- other types, deletions and TTLs ----------------------------------------------------------

    def _read_or_write_collection(self, client: Client, tag: str) -> SimCoroutine[Any]:
        name, write, read = self._rng.choice(_COLLECTION_COMMANDS)
        key = tag + name
        token = self._new_token()
        sent_s = self._cluster.now
        is_write = self._rng.random() < 0.7

        def check(node: Node, reply: Any) -> None:
            if is_write:
                self._checks.on_write(node, key, token, sent_s)
            else:
                self._checks.on_read(node, key, b"".join(reply), sent_s)

        command, *arguments = (token if each is None else each for each in (read, write)[is_write])
        return self._call(client, key, (command, key, *arguments), check)

    def _read_or_write_register(self, client: Client, tag: str) -> SimCoroutine[Any]:
        """Read, overwrite or delete a key that no other request is using."""
        checks = self._checks
        free = self._idle_register_keys[tag]
        sent_s = self._cluster.now
        registers = checks.ledger.possible_register_values
        choice = self._rng.random()
        self._last_write_serial += 1
        is_new = len(free) < _MAX_REGISTER_KEYS and (not free or choice < 0.5)
        key = f"{tag}register{self._last_write_serial}" if is_new else free.pop(0)
        value = b"value%d" % self._last_write_serial if is_new or choice < 0.35 else None
        is_write = is_new or choice < 0.65

        def check(node: Node, reply: Any) -> None:
            counts = checks.reply_loss_cause(node, key, sent_s, is_write=is_write) is None
            if not is_write and counts:
                checks.ledger.check_register(node, key, reply)
            elif counts:
                registers[key] = {value}
            elif is_write:
                registers.pop(key, None)

        command: Sequence[Argument] = ("GET", key)
        if is_write:
            registers.get(key, set()).add(value)
            command = ("DEL", key) if value is None else ("SET", key, value, "EX", REGISTER_TTL_S)
        reply = yield from self._call(client, key, command, check)
        # A request without a reply may still be executed at any later time.
        if not isinstance(reply, NoReplyError):
            free.append(key)
        return reply

    def _write_untracked_key(self, client: Client, tag: str) -> SimCoroutine[Any]:
        """Send a command with a short TTL, a random result or a large value."""
        rng = self._rng
        prefix = tag + UNTRACKED_KEY_MARKER
        ttl_ms = rng.choice([100, 2000, 10**7])
        commands: Sequence[tuple[str, str, *tuple[Argument, ...]]] = (
            ("SET", f"{prefix}string", "x" * rng.choice([1, 20_000, 70_000]), "PX", ttl_ms),
            ("HSETEX", f"{prefix}hash", "PX", ttl_ms, "FIELDS", 1, rng.randrange(3), 1),
            ("INCR", f"{prefix}counter"),
            ("PEXPIRE", f"{prefix}counter", ttl_ms),
            ("SADD", f"{prefix}set", rng.randrange(9), rng.randrange(9)),
            ("SPOP", f"{prefix}set"),
            ("XADD", f"{prefix}stream", "MAXLEN", 5, "*", "field", 1),
        )
        return client.call(*rng.choice(commands))

    # --- WAIT, READONLY and blocked clients -------------------------------------------------------

    def _write_and_check_wait(self, client: Client, tag: str) -> SimCoroutine[Any]:
        """Check that WAIT and WAITAOF count only the copies that really exist."""
        token = self._new_token()
        sent_s = self._cluster.now
        cluster = self._cluster
        reply = yield from self._append(client, tag, token)
        if isinstance(reply, Exception):
            return reply

        def check(ip: str, reply: Any) -> None:
            node = self._cluster.node_at(ip)
            others = [each for each in cluster.nodes if each is not node]
            is_stable = all(
                each.is_loaded and each.is_up and each.started_at < sent_s for each in others
            )
            # The keys may have been migrated or replaced by a full sync in the meantime.
            if (
                not is_stable
                or token not in stored_writes.tokens_in_memory(node, tag)
                or not node.is_primary
            ):
                return
            if isinstance(reply, int):
                claimed = reply
                found = sum(token in stored_writes.tokens_in_memory(each, tag) for each in others)
            else:
                claimed = sum(reply)
                disks = (each.disk for each in cluster.nodes)
                found = sum(stored_writes.is_in_aof(disk, token, is_synced=True) for disk in disks)
            if found < claimed and len(node.replicas) >= len(
                node.server_state_machine.replication.replicas
            ):
                text = f"{node} counted {claimed} copies of {token.decode()}, but there are {found}"
                self._checks.violation_reporter.fail_job("WAIT", text)

        asks_for_aof = self._settings.has_aof and self._rng.random() < 0.5
        command = ("WAITAOF", 1, 1, 200) if asks_for_aof else ("WAIT", self._rng.randint(1, 2), 200)
        yield from client.call_on_same_connection(*command, on_reply_sent=check)
        return reply

    def _write_on_readonly_connection(self, client: Client, tag: str) -> SimCoroutine[Any]:
        """Send a write on a connection that may read from a replica, which must redirect it."""
        ip = self._rng.choice(self._cluster.nodes).ip
        client.slot_owners = {stored_writes.TRACKED_SLOTS[tag]: ip}
        yield from client.call_node(ip, "READONLY")
        reply = yield from self._append(client, tag)
        client.disconnect(ip)
        return reply

    def _read_from_replica(self, client: Client, tag: str) -> SimCoroutine[Any]:
        """Read a slot's first key on a READONLY connection, preferably to one of its replicas."""
        nodes = self._cluster.nodes
        key = tag + _FIRST_KEY_SUFFIX
        sent_s = self._cluster.now
        likely = [node for node in nodes if node.primary and node.primary.owns_key(tag)]
        ip = self._rng.choice(self._rng.choice([likely or nodes, nodes])).ip

        def check(node: Node, value: bytes | None) -> None:
            on_read = self._checks.on_read if node.is_primary else self._checks.on_replica_read
            on_read(node, key, value or b"", sent_s)

        yield from client.call_node(ip, "READONLY")
        # No redirect is followed. An empty replica's ASK leads to nil, just like its own reply.
        reply = yield from client.call_on_same_connection(
            "GET", key, on_reply_sent=self._reply_callback(check)
        )
        client.disconnect(ip)
        return None if str(reply).startswith(("MOVED", "ASK")) else reply

    def _block_on_lists(self) -> SimCoroutine[None]:
        """Check that a blocked client is redirected when its slot moves."""
        client = self._cluster.new_client()
        timeout_s = self._settings.node_timeout_s
        client.timeout_s = 2 * timeout_s + 1
        while True:
            tag = self._rng.choice(TRACKED_TAGS)
            yield from client.send_following_redirects(
                tag, partial(self._send_blpop, client, tag, 2 * timeout_s)
            )
            yield 0.1 * timeout_s

    def _send_blpop(self, client: Client, tag: str, seconds: float, ip: str) -> SimCoroutine[Any]:
        had_slot: list[Node] = []

        def has_slot(node: Node) -> bool:
            return (
                node.owns_key(tag)
                or stored_writes.TRACKED_SLOTS[tag] in node.gossip_state.importing_from
            )

        def on_timeout() -> None:
            # The reply may have to wait for an fsync, during which the slot can move.
            had_slot.extend(n for n in self._cluster.nodes if n.has_opened_ports and has_slot(n))

        def check(node: Node, reply: None) -> None:
            if not has_slot(node) and node not in had_slot:
                text = f"{node} kept a client blocked on {tag}, which it no longer owns"
                self._checks.violation_reporter.fail_job("routing", text)

        self._cluster.call_at(self._cluster.now + seconds, on_timeout)
        key = f"{tag}{UNTRACKED_KEY_MARKER}empty"
        return client.call_node(
            ip, "BLPOP", key, str(seconds), on_reply_sent=self._reply_callback(check)
        )
