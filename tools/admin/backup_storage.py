"""Storage backends for backups: a local directory or an object store.

A location (`BackupLocation`) holds either one backup or a series of backups in timestamped
directories. A backup is complete if it has nodes.json, which is written last and deleted first.
Unrelated files are never touched.
"""

import hashlib
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from .failures import AdminError

MANIFEST_FILE_NAME: Final = "nodes.json"
#: Suffix that file names carry until the whole backup is complete.
PARTIAL_SUFFIX: Final = ".partial"
_TIMESTAMPED_NAME_PATTERN: Final = re.compile(r"\d{4}-\d\d-\d\dT\d\d-\d\d-\d\d\.\d{3}Z")
_BACKUP_FILE_PATTERN: Final = re.compile(r"(nodes\.json|redis-node-[^/]*\.rdb)(\.partial)?")
#: Large files are transferred in parts, because each request has a timeout. S3 allows up to 10,000
#: parts per file.
_FILE_CHUNK_BYTES: Final = 8 << 20
_MAX_UPLOAD_PARTS: Final = 9000
_CREDENTIALS_HINT: Final = (
    "check the bucket and the credentials; for S3, set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY "
    "and AWS_REGION, and for other servers AWS_ENDPOINT_URL, with AWS_ALLOW_HTTP=true if needed"
)


class Directory:
    """A backup location on the local filesystem. Its methods raise OSError on failure."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def describe(self, directory: str) -> str:
        return str(self.path / directory)

    def list_entries(self, directory: str) -> list[str]:
        """List the entries in a directory. An empty string refers to the root of this location."""
        path = self.path / directory
        return [each.name for each in path.iterdir()] if path.is_dir() else []

    def delete(self, directory: str, names: Iterable[str]) -> None:
        for name in names:
            (self.path / directory / name).unlink()
        if not self.list_entries(directory):
            (self.path / directory).rmdir()

    def read(self, directory: str, name: str) -> Iterator[bytes]:
        with (self.path / directory / name).open("rb") as file:
            while part := file.read(_FILE_CHUNK_BYTES):
                yield part


class Bucket:
    """A backup location in an object store. Its methods raise AdminError on failure."""

    def __init__(self, url: str) -> None:
        try:
            import obstore
        except ImportError:
            raise AdminError(
                f"{url} requires the object storage client library", 'pip install "clustrio[cloud]"'
            ) from None
        self._url = url.rstrip("/")
        self._error_types = (obstore.exceptions.BaseError, OSError, ValueError)
        with self._translate_errors():
            self._store = obstore.store.from_url(
                url, retry_config={"max_retries": 6, "retry_timeout": timedelta(minutes=2)}
            )

    def describe(self, directory: str) -> str:
        return f"{self._url}/{directory}".rstrip("/")

    def list_entries(self, directory: str) -> list[str]:
        """List the entries in a directory. An empty string refers to the root of this location."""
        with self._translate_errors():
            found = self._store.list_with_delimiter(directory or None)
        paths = [*found["common_prefixes"], *(each["path"] for each in found["objects"])]
        return [path.rpartition("/")[2] for path in paths]

    def delete(self, directory: str, names: Iterable[str]) -> None:
        with self._translate_errors():
            for name in names:
                self._store.delete(f"{directory}/{name}")

    def upload(self, path: Path, directory: str) -> None:
        """Upload a file, then download it again to verify its checksum."""
        part_bytes = max(_FILE_CHUNK_BYTES, path.stat().st_size // _MAX_UPLOAD_PARTS)
        with self._translate_errors():
            self._store.put(
                f"{directory}/{path.name}", path, chunk_size=part_bytes, max_concurrency=4
            )
        stored = hashlib.sha256()
        for part in self.read(directory, path.name):
            stored.update(part)
        if stored.hexdigest() != checksum(path):
            raise AdminError(
                f"{self.describe(directory)}/{path.name} does not match the uploaded data",
                "run the backup again",
            )

    def size_bytes(self, directory: str, name: str) -> int:
        with self._translate_errors():
            return self._store.head(f"{directory}/{name}".lstrip("/"))["size"]

    def read(self, directory: str, name: str) -> Iterator[bytes]:
        path = f"{directory}/{name}".lstrip("/")
        total = self.size_bytes(directory, name)
        with self._translate_errors():
            for start in range(0, total, _FILE_CHUNK_BYTES):
                end = min(start + _FILE_CHUNK_BYTES, total)
                yield bytes(self._store.get_range(path, start=start, end=end))

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except self._error_types as failure:
            # Everything after the first paragraph is debugging output of the library.
            reason = str(failure).partition("\n\n")[0]
            raise AdminError(
                f"{self._url}: {' '.join(reason.split())}", _CREDENTIALS_HINT
            ) from None


BackupLocation = Directory | Bucket


def parse_backup_location(text: str) -> BackupLocation:
    return Bucket(text) if "://" in text else Directory(Path(text))


def checksum(path: Path, advance: Callable[[int], None] = lambda size_bytes: None) -> str:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while part := file.read(_FILE_CHUNK_BYTES):
            digest.update(part)
            advance(len(part))
    return digest.hexdigest()


def timestamped_directory_name() -> str:
    """Return the directory name for a backup taken now."""
    return f"{datetime.now(UTC):%Y-%m-%dT%H-%M-%S.%f}"[:-3] + "Z"


def list_backup_directories(location: BackupLocation) -> list[str]:
    """Return the timestamped directories, newest first, including incomplete backups."""
    return sorted(
        filter(_TIMESTAMPED_NAME_PATTERN.fullmatch, location.list_entries("")), reverse=True
    )


def list_backup_files(location: BackupLocation, directory: str) -> list[str]:
    """Return the names of a backup's files, with nodes.json first."""
    return sorted(filter(_BACKUP_FILE_PATTERN.fullmatch, location.list_entries(directory)))


def newest_complete_backup(location: BackupLocation) -> str:
    """Return the directory of the newest complete backup in a series, or "" if there is none."""
    return next(
        (
            directory
            for directory in list_backup_directories(location)
            if MANIFEST_FILE_NAME in location.list_entries(directory)
        ),
        "",
    )
