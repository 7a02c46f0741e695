"""The program that the servers and sentinels of a `LocalSentinel` run.

It is `clustrio-server`, except that its first argument is a `Safeguards` record in JSON.
"""

import json
import sys

from ...node import __main__ as server_program
from ...node.safeguards import Safeguards


def main() -> int:
    return server_program.main(Safeguards(**json.loads(sys.argv.pop(1))))
