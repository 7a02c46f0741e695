"""Run accidents, and record their observations. See the README in this directory."""

import argparse
import json
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .client import Observations
from .running import ACCIDENTS, REAL_SERVERS, RECORDS_PATH, TARGETS, load_records, observe


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    parser.add_argument("names", nargs="*", choices=ACCIDENTS, metavar="NAME", help="default: all")
    for name in REAL_SERVERS:
        parser.add_argument(f"--{name}", type=Path, metavar="PROGRAM", help="also run this server")
    parser.add_argument("--jobs", type=int, default=4, help="how many accidents run concurrently")
    return parser.parse_args()


def main() -> int:
    options = _parse_arguments()
    servers = {name: getattr(options, name) for name in REAL_SERVERS}
    targets = [each for each in TARGETS if each not in servers or servers[each]]

    def run(name: str, target: str) -> Observations:
        is_like_redis = target != "production"
        return observe(ACCIDENTS[name], server=servers.get(target), like_redis=is_like_redis)

    with ThreadPoolExecutor(options.jobs) as pool:
        jobs = {
            (name, target): pool.submit(run, name, target)
            for name in options.names or ACCIDENTS
            for target in targets
        }
    old_records = load_records()
    records = {name: old_records.get(name, {}) for name in ACCIDENTS}
    for (name, target), job in jobs.items():
        if failure := job.exception():
            print(f"{name} failed on {target}:", *traceback.format_exception(failure), sep="\n")
        elif job.result() != records[name].get(target):
            print(f"{name} on {target}: {job.result()}")
            records[name][target] = job.result()
    RECORDS_PATH.write_text(json.dumps(records, indent=1) + "\n", encoding="utf-8")
    return int(any(job.exception() for job in jobs.values()))


if __name__ == "__main__":
    sys.exit(main())
