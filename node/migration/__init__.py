"""Moves keys and slots to other nodes.

This package contains the logic; the runtime owns the sockets.

* `transfers`: MIGRATE, which moves individual keys to any Redis server.
* `exports`, `imports`: the source and target sides of an atomic slot migration.
* `import_sessions`: the target's session with the source of an import.
* `large_values`: sends large values in parts, and forwards their commands.
* `jobs`: the migration state reported to operators.
* `coordinator`: connects these modules to the cluster.
"""
