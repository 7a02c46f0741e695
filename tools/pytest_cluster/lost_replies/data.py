"""Save and restore the keys of this process's nodes, so that all reruns see the same data."""

from ....node.commands.serialization import dump
from ....node.dispatch.session import Session
from ....node.runtime.system.clock import update_clock
from ...local.node_server import EmbeddableServer
from ...local.threads import NodeThread, running_nodes

#: The remaining TTL in milliseconds (or 0) and the serialized value, by database and key.
_Keys = dict[tuple[int, bytes], tuple[int, bytes]]


class SavedData:
    """The keys of all nodes at the time of this object's creation."""

    def __init__(self) -> None:
        # Nodes are identified by their ports, because a reset may restart them.
        self._keys_by_port = dict(
            node.run_in_thread(lambda server: (server.config.port, _read_keys(server)))
            for node in _responsive_nodes()
        )

    def restore(self) -> None:
        """Undo all changes to keys. FLUSHALL would also drop the search indexes."""
        for node in _responsive_nodes():
            node.run_in_thread(self._restore_node)

    def _restore_node(self, server: EmbeddableServer) -> None:
        machine, saved = server.machine, self._keys_by_port.get(server.config.port)
        if saved is None or machine.keyspace.database(0).is_replica:
            return
        current, session = _read_keys(server), _new_session(server)
        for index, key in current | saved:
            old = saved.get((index, key))
            if old != current.get((index, key)):
                args = [b"DEL", key]
                if old is not None:
                    args = [b"RESTORE", key, b"%d" % old[0], old[1], b"REPLACE"]
                session.db = machine.keyspace.database(index)
                command = machine.gate.commands_by_original_name[args[0]]
                machine.gate.run_checked_command(session, command, args)
        server.plane.flush_woken_clients()


def serialize(session: Session, key: bytes) -> bytes:
    """Return the DUMP payload of a key, which is empty if the key doesn't exist."""
    return dump(session, [b"DUMP", key]).partition(b"\r\n")[2][:-2]


def _responsive_nodes() -> list[NodeThread]:
    return [node for node in list(running_nodes) if not node.is_paused]


def _new_session(server: EmbeddableServer) -> Session:
    clients = server.machine.clients
    return clients.new_session(server.machine.gate.update_needs_gate, clients.default_user)


def _read_keys(server: EmbeddableServer) -> _Keys:
    clock, session = server.machine.clock, _new_session(server)
    update_clock(clock)
    keys: _Keys = {}
    for database in server.machine.keyspace.existing_databases():
        session.db = database
        for key, _, expires_at_ms in list(database.items()):
            if payload := serialize(session, key):
                ttl_ms = 0 if expires_at_ms is None else max(1, expires_at_ms - clock.now_ms)
                keys[database.index, key] = ttl_ms, payload
    return keys
