"""The files with users, passwords and the cluster secret, which `reloading.py` watches."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from ...config import Config
from ...config.directive import InvalidConfigValueError
from ...config.syntax import ConfigError, decode_lossless, without_byte_order_mark
from ...dispatch.acl.accounts import Accounts
from ...dispatch.acl.userfile import PasswordHashes, UserFileError, read_password_hashes
from ...machine import Machine
from ...platforms import files
from .config_files import replace_file
from .reloading import CredentialError, ReloadableCredential, read_file


class ServerAclFile:
    """The file that `aclfile` names."""

    def __init__(self, path: str) -> None:
        self.path: Final = path

    def read(self) -> bytes:
        """Return the contents of the file."""
        return files.read_bytes(self.path)

    def replace(self, text: bytes) -> None:
        """Replace the contents atomically."""
        replace_file(self.path, text)


class WatchedAclFile:
    """The users in the `aclfile`."""

    kind = "aclfile"

    def __init__(self, path: str, accounts: Accounts) -> None:
        self._path = path
        self._accounts = accounts

    def loaded_contents(self) -> bytes:
        """Return the contents that were last loaded or saved."""
        return self._accounts.acl_file_text

    def read(self) -> bytes:
        """Return the contents of the file."""
        return read_file(self._path)

    def make_applier(self, contents: bytes) -> Callable[[], None]:
        """Parse the users, and read their password files."""
        try:
            parsed = self._accounts.parse_file(contents, is_requested=False)
        except UserFileError as failure:
            raise CredentialError(decode_lossless(failure.text)) from None
        return partial(self._accounts.replace_users, parsed, None)


class WatchedPasswords:
    """The files of `requirepass-file` and of the `password-file=` rules."""

    kind = "passwords"

    def __init__(self, accounts: Accounts) -> None:
        self._accounts = accounts

    def loaded_contents(self) -> Mapping[bytes, PasswordHashes | str]:
        """Return the hashes of the passwords, by path."""
        return self._accounts.password_hashes_by_file

    def read(self) -> Mapping[bytes, PasswordHashes | str]:
        """Return the hashes of each file's passwords, or an error message if it is invalid."""
        found: dict[bytes, PasswordHashes | str] = {}
        for path in self._accounts.password_hashes_by_file:
            try:
                found[path] = read_password_hashes(path, _read_bytes)
            except UserFileError as failure:
                found[path] = decode_lossless(failure.text)
        return found

    def make_applier(self, contents: Mapping[bytes, PasswordHashes | str]) -> Callable[[], None]:
        """Return a function that applies the valid files, and then reports the invalid ones."""
        # One user's broken file must not delay revoking another user's password.
        valid = {path: each for path, each in contents.items() if not isinstance(each, str)}
        errors = [each for each in contents.values() if isinstance(each, str)]

        def apply() -> None:
            self._accounts.password_hashes_by_file = {
                **self._accounts.password_hashes_by_file,
                **valid,
            }
            if errors:
                raise CredentialError("; ".join(errors))

        return apply


class WatchedClusterSecrets:
    """The secrets in `cluster-secret-file`."""

    kind = "cluster_secret"

    def __init__(self, config: Config) -> None:
        self._config = config

    def loaded_contents(self) -> tuple[str, ...]:
        """Return the secrets that were loaded last."""
        return self._config.cluster_secrets_from_file

    def read(self) -> tuple[str, ...]:
        """Return the secrets in the file, of which there must be at least one."""
        path = self._config.cluster_secret_file
        tokens = [
            decode_lossless(token) for token in without_byte_order_mark(read_file(path)).split()
        ]
        try:
            secrets = Config.cluster_secret.parse(tokens, ())
        except InvalidConfigValueError as refused:
            raise CredentialError(f"'{path}' is invalid: {refused.reason}") from None
        if not secrets:
            raise CredentialError(f"'{path}' contains no secret")
        return secrets

    def make_applier(self, contents: tuple[str, ...]) -> Callable[[], None]:
        """Return a function that applies the secrets."""
        return partial(self._config.set_secrets_from_file, contents)


def load_credential_files(machine: Machine) -> list[ReloadableCredential[Any]]:
    """Load the configured files, and return the credentials to watch.

    On ConfigError, the server must not start.
    """
    config = machine.config
    accounts = machine.accounts
    watched: list[ReloadableCredential[Any]] = []
    accounts.read_password_file = _read_bytes
    try:
        if config.aclfile:
            accounts.set_acl_file(ServerAclFile(config.aclfile))
            accounts.load_file()
            watched.append(WatchedAclFile(config.aclfile, accounts))
        else:
            accounts.load_password_files()
    except UserFileError as failure:
        raise ConfigError(
            f"Aborting Redis startup because of ACL errors: {decode_lossless(failure.text)}"
        ) from None
    if config.aclfile or accounts.password_hashes_by_file:
        watched.append(WatchedPasswords(accounts))
    if config.cluster_secret_file:
        secrets = WatchedClusterSecrets(config)
        try:
            config.set_secrets_from_file(secrets.read())
        except CredentialError as failure:
            raise ConfigError(f"Cannot load cluster-secret-file: {failure}") from None
        watched.append(secrets)
    return watched


def _read_bytes(path: bytes) -> bytes:
    return files.read_bytes(decode_lossless(path))
