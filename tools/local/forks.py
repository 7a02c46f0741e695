"""Start nodes, servers and commands from a process that has preloaded Clustrio, where possible.

python -m clustrio.tools.local.forks  (the fork server; see `node/platforms/launching.py`)
"""

import gc
from typing import Final

from ...node.platforms import launching

MODULE: Final = "clustrio.tools.local.forks"
#: The fork server of the current process.
forge: Final = launching.ForkServer(MODULE)


def main() -> None:
    from .node_server import NodeServer

    # The first Machine in a process builds the command tables.
    NodeServer((), "", own_process=False).plane.close_all()
    gc.collect()
    gc.freeze()
    launching.serve()


if __name__ == "__main__":
    main()
