"""The Redis version that this node emulates, and how it identifies itself to clients."""

__version__ = "0.1.0"
CLUSTRIO_VERSION = __version__
#: Clients and tools enable features based on this version, and replies match its behavior.
#: `commands/README.md` lists the features of this version that Clustrio doesn't support.
REDIS_VERSION = "8.8.0"
#: The same version, in the format that MODULE LIST uses for the modules bundled with Redis.
REDIS_VERSION_NUMBER = 80800
#: The version that replicas report to their primary. Only Valkey uses it: replicas with at least
#: this version receive Valkey's own format, which includes hash field TTLs.
REPORTED_VALKEY_VERSION = "9.0.0"
