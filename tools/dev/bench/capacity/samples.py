"""The sample sets of the capacity benchmark, and their cache."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Final, Literal

from attrs import frozen

from .....node.core.store.dictionaries import Dictionary, load_zstd, train
from .....node.data.dictionary_trials import compressed_size
from ... import REPOSITORY_ROOT
from ..measure import require_program
from ..report import print_progress

_SAMPLE_SET_BYTES: Final = 16 << 20
#: A node trains on about this much data.
_DICTIONARY_TRAINING_BYTES: Final = 2 << 20
#: The default level of zstd, and of the client libraries that use it.
_CLIENT_ZSTD_LEVEL: Final = 3


@frozen
class SampleSet:
    name: str
    description: str
    #: The key without its last eight characters. Keys are as long as the application's would be.
    prefix: str
    #: The data type in the server. Hashes are saved as JSON objects.
    kind: Literal["string", "hash", "document"] = "string"
    is_compressible: bool = True


SAMPLE_SETS: Final = (
    SampleSet("city-rows", "Table rows in MessagePack", "city:"),
    SampleSet("sessions", "Django sessions", ":1:django.contrib.sessions.cache" + "x" * 24),
    SampleSet("celery", "Celery results", "celery-task-meta-" + "x" * 28),
    SampleSet("cities", "Cities as JSON strings", "city:"),
    SampleSet("city-hashes", "Cities as hashes", "city:", "hash"),
    SampleSet("models", "Pickled Django models", ":1:package:"),
    SampleSet("packages", "Package records as JSON strings", "package:"),
    SampleSet("package-documents", "Package records as JSON documents", "package:", "document"),
    SampleSet("html", "HTML fragments", "fragment:"),
    SampleSet("text", "Plain text", "answer:"),
    SampleSet("zlib", "HTML compressed with zlib", "fragment:", is_compressible=False),
    SampleSet("vectors", "Vectors of random floats", "vector:", is_compressible=False),
)


def save(directory: Path, sample_set: SampleSet, values: Iterable[str | bytes]) -> None:
    """Save the first 16 MB of distinct values, each preceded by its length."""
    seen: set[bytes] = set()
    with (directory / sample_set.name).open("wb") as file:
        for each in values:
            value = each.encode() if isinstance(each, str) else each
            if value not in seen:
                seen.add(value)
                file.write(len(value).to_bytes(4, "little") + value)
            if file.tell() >= _SAMPLE_SET_BYTES:
                break


def load(directory: Path, sample_set: SampleSet) -> list[bytes]:
    """Return the values of a set. If it is missing, build all sets first."""
    path = directory / sample_set.name
    if not path.exists():
        _build_sample_sets(directory)
    values = []
    with path.open("rb") as file:
        while header := file.read(4):
            values.append(file.read(int.from_bytes(header, "little")))
    return values


def _build_sample_sets(directory: Path) -> None:
    require_program("apt-cache", "apt")
    print_progress(f"building the sample sets in {directory}")
    directory.mkdir(parents=True, exist_ok=True)
    # Build in a temporary directory, so that an interruption doesn't leave incomplete sets.
    with TemporaryDirectory(dir=directory) as built, TemporaryDirectory() as packages:
        pip = (sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check")
        locked = ("--require-hashes", "--no-deps", "--requirement")
        lock = REPOSITORY_ROOT / "tools/dev/locks/capacity.txt"
        subprocess.run([*pip, "--target", packages, *locked, lock], stdout=sys.stderr, check=True)
        subprocess.run(
            [sys.executable, "-m", f"{__package__}.sources", built],
            env={**os.environ, "PYTHONPATH": packages},
            check=True,
        )
        for path in Path(built).iterdir():
            shutil.move(path, directory / path.name)


def compressed_by_client(values: Sequence[bytes]) -> list[bytes]:
    """Compress each value on its own, unless that makes it longer."""
    compressor = load_zstd().ZstdCompressor(_CLIENT_ZSTD_LEVEL)
    return [
        min(each, compressor.compress(each, compressor.FLUSH_FRAME), key=len) for each in values
    ]


def dictionary_overfit_share(values: Sequence[bytes]) -> float:
    """Return how much larger values get with a dictionary that can't have seen them.

    A fill repeats its set, so the node's dictionary contains parts of values that are written again
    later. To measure that advantage, this trains a dictionary on each half of the set, and
    compresses both halves with both dictionaries.
    """
    halves = (values[::2], values[1::2])
    count = _DICTIONARY_TRAINING_BYTES * len(values) // sum(map(len, values))
    seen_bytes = unseen_bytes = 0
    for own, other in (halves, halves[::-1]):
        content = train(Random(1).choices(own, k=count))
        dictionary = None if content is None else Dictionary(content)
        seen_bytes += sum(compressed_size(dictionary, each) for each in own[:count])
        unseen_bytes += sum(compressed_size(dictionary, each) for each in other[:count])
    return unseen_bytes / seen_bytes - 1
