"""Start nodes, servers and commands from a process that has preloaded Clustrio, where possible.

python -m clustrio.tools.local.forks  (the fork server; see `node/platforms/launching.py`)
"""

import gc
from typing import Final

from ...node.platforms import launching

FORK_SERVER_MODULE: Final = "clustrio.tools.local.forks"
#: The fork server of the current process.
shared_fork_server: Final = launching.ForkServer(FORK_SERVER_MODULE)


def main() -> None:
    from .node_server import EmbeddableServer

    # The first Machine in a process builds the command tables.
    EmbeddableServer((), "", own_process=False).plane.close_all()
    gc.collect()
    gc.freeze()
    launching.run_fork_server()


if __name__ == "__main__":
    main()
