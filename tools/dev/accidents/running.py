"""The list of all accidents, their recorded observations, and the function that runs one."""

import json
from pathlib import Path
from typing import Any, Final

from clustrio import LocalCluster, LocalSentinel

from . import (
    failovers,
    migrations,
    outages,
    partitions,
    replication,
    resources,
    restarts,
    sentinels,
)
from .client import Observations
from .declaring import Accident

#: An accident's observations for each of `TARGETS`.
type Record = dict[str, Observations]

REAL_SERVERS: Final = ("redis", "valkey")
#: "test" is Clustrio with `like_redis=True`, and "production" is Clustrio without it.
TARGETS: Final = (*REAL_SERVERS, "test", "production")
RECORDS_PATH: Final = Path(__file__).with_name("observations.json")
_MODULES: Final = (
    restarts,
    outages,
    partitions,
    replication,
    failovers,
    migrations,
    resources,
    sentinels,
)
ACCIDENTS: Final = {
    each.name: each
    for module in _MODULES
    for each in vars(module).values()
    if isinstance(each, Accident)
}


def load_records() -> dict[str, Record]:
    """Return the recorded observations by the name of their accident."""
    records: dict[str, Record] = json.loads(RECORDS_PATH.read_text(encoding="utf-8"))
    return records


def observe(
    accident: Accident,
    *,
    server: Path | None = None,
    like_redis: bool = True,
    mode: str = "processes",
) -> Observations:
    """Run an accident on new servers, which are Clustrio's unless `server` is another program."""
    arguments: dict[str, Any] = accident.arguments | {"like_redis": like_redis}
    if server is not None:
        arguments["server"] = [str(server)]
    if accident.servers_class is LocalSentinel:
        if server is not None:
            arguments["sentinel"] = [str(server)]
        with LocalSentinel(**arguments) as group:
            observations = accident.function(group)
    else:
        with LocalCluster(mode=mode, **arguments) as cluster:
            cluster.wait_for_ok()
            if not like_redis:
                cluster.wait_for_fast_failover_ready()
            observations = accident.function(cluster)
    # Use the same types as the recorded observations.
    converted: Observations = json.loads(json.dumps(observations))
    return converted
