"""The configuration store: reading, CONFIG SET, files and CONFIG REWRITE, without any server."""

from contextlib import suppress
from typing import assert_type

import pytest

from clustrio.node.config import (
    Config,
    ConfigFileError,
    HostAndPort,
    MemoryOrPercent,
    OutputBufferLimit,
    SavePoint,
    UnreadableFileError,
)
from clustrio.node.errors import LOADING, CommandError


class MemoryFiles:
    def __init__(self, **texts: str) -> None:
        self.texts = texts
        self.directories = ["/data"]
        self.entered: list[str] = []

    def read(self, path: str) -> str:
        if path not in self.texts:
            raise FileNotFoundError(2, "No such file or directory")
        return self.texts[path]

    def glob(self, pattern: str) -> list[str]:
        return sorted(path for path in self.texts if path.startswith(pattern.rstrip("*")))

    def is_valid_file_name(self, name: str) -> bool:
        return True

    def change_directory(self, path: str) -> str:
        if path not in self.directories:
            raise FileNotFoundError(2, "No such file or directory")
        self.entered.append(path)
        return path

    def for_dry_run(self, directory: str) -> MemoryFiles:
        return MemoryFiles(**self.texts)


def load_config(text: str, files: MemoryFiles | None = None) -> Config:
    config = Config(files)
    config.load(text)
    return config


def config_set_error(config: Config, *pairs: tuple[str, str]) -> str:
    with pytest.raises(CommandError) as caught:
        config.set(list(pairs))
    return caught.value.text.decode()


def test_loaded_config_values_have_parsed_types() -> None:
    config = load_config(
        "port 7000\nmaxmemory 1gb\nsave 1 2\nsave 3 4\nbind 127.0.0.1 ::1\nmasterauth x\n"
        "unixsocketperm 755\nshutdown-on-sigint now save\nnotify-keyspace-events AKE\n"
        'maxmemory-clients 5%\nreplicaof 10.0.0.1 6379\nappendonly yes\nlogfile "a b"\n'
        "client-output-buffer-limit pubsub 1mb 2mb 3\n",
    )
    assert assert_type(config.port, int) == 7000
    assert assert_type(config.maxmemory, int) == 1 << 30
    assert assert_type(config.save, tuple[SavePoint, ...]) == (SavePoint(1, 2), SavePoint(3, 4))
    assert assert_type(config.bind, tuple[str, ...]) == ("127.0.0.1", "::1")
    assert assert_type(config.masterauth, str | None) == "x"
    assert config.requirepass is None
    assert config.unixsocketperm == 0o755
    assert assert_type(config.shutdown_on_sigint, frozenset[str]) == {"save", "now"}
    assert config.notify_keyspace_events == set("KEg$lshzxetda")
    assert assert_type(config.maxmemory_clients, MemoryOrPercent) == MemoryOrPercent(5, True)
    assert config.maxmemory_clients.resolve_to_bytes(200) == 10
    assert assert_type(config.replicaof, HostAndPort | None) == HostAndPort("10.0.0.1", 6379)
    assert assert_type(config.appendonly, bool) is True
    assert assert_type(config.logfile, str) == "a b"
    assert config.output_buffer_limit("pubsub") == OutputBufferLimit(1 << 20, 2 << 20, 3)
    assert config.output_buffer_limit("replica") == OutputBufferLimit(256 << 20, 64 << 20, 60)
    assert (
        config.output_buffer_limit("master")
        == config.output_buffer_limit("normal")
        == OutputBufferLimit(0, 0, 0)
    )


def test_config_instances_do_not_share_values() -> None:
    one, other = Config(), Config()
    one.set([("hz", "20")])
    assert (one.hz, other.hz) == (20, 10)


def test_config_attributes_are_read_only() -> None:
    config = Config()
    with pytest.raises(AttributeError, match=r"Config\.set"):
        config.port = 1
    assert config.port == 6379


def test_config_put_sets_value_visible_under_name_and_alias() -> None:
    config = Config()
    config.set_without_hooks(Config.replicaof, HostAndPort("10.0.0.1", 7000))
    assert config.get(["replicaof", "SLAVEOF"]) == [
        ("replicaof", "10.0.0.1 7000"),
        ("SLAVEOF", "10.0.0.1 7000"),
    ]


def test_config_marks_credential_directives_as_sensitive() -> None:
    config = Config()
    names = ["requirepass", "MASTERAUTH", "masteruser", "port", "nothing"]
    assert [config.is_sensitive(name) for name in names] == [True, True, True, False, False]


# --- CONFIG SET -----------------------------------------------------------------------------------


def test_config_set_with_one_invalid_value_changes_nothing() -> None:
    config = Config()
    calls: list[str] = []
    config.on_change("hz", lambda: calls.append("hz"))
    text = config_set_error(config, ("hz", "20"), ("timeout", "x"))
    assert text == (
        "ERR CONFIG SET failed (possibly related to argument 'timeout') - "
        "argument couldn't be parsed into an integer"
    )
    assert (config.hz, calls) == (10, [])


def test_config_change_hook_runs_once_after_all_values_are_set() -> None:
    config = Config()
    seen: list[tuple[int, int]] = []

    def hook() -> None:
        seen.append((config.hz, config.timeout))

    config.on_change("hz", hook)
    config.on_change("timeout", hook)
    config.set([("timeout", "7"), ("hz", "20")])
    assert seen == [(20, 7)]
    config.set([("timeout", "7")])
    assert seen == [(20, 7)], "nothing has changed"
    config.set([("timeout", "8")])
    assert seen == [(20, 7), (20, 8)]


def test_config_change_hook_fires_for_directive_and_its_alias() -> None:
    config = Config()
    seen: list[int] = []
    config.on_change("slave-priority", lambda: seen.append(config.replica_priority))
    config.set([("replica-priority", "1")])
    config.set([("slave-priority", "2")])
    assert seen == [1, 2]


def test_setting_same_tls_cert_file_fires_change_hook_again() -> None:
    config = Config()
    seen: list[str | None] = []
    config.on_change("tls-cert-file", lambda: seen.append(config.tls_cert_file))
    config.set([("tls-cert-file", "/x")])
    config.set([("tls-cert-file", "/x")])
    assert seen == ["/x", "/x"]


def test_config_set_rolls_back_all_values_if_hook_rejects_one() -> None:
    config = Config()
    seen: list[tuple[str, int]] = []
    config.on_change("hz", lambda: seen.append(("hz", config.hz)))
    config.on_change("timeout", lambda: seen.append(("timeout", config.timeout)))

    def refuse() -> str | None:
        seen.append(("port", config.port))
        return "Unable to listen on this port." if config.port == 1 else None

    config.on_change("port", refuse)
    text = config_set_error(config, ("hz", "20"), ("PORT", "1"), ("timeout", "3"))
    assert text == (
        "ERR CONFIG SET failed (possibly related to argument 'port') - "
        "Unable to listen on this port."
    )
    assert (config.hz, config.port, config.timeout) == (10, 6379, 0)
    assert seen == [("hz", 20), ("port", 1), ("hz", 10), ("port", 6379)]


def test_config_set_rejects_appendonly_but_not_hz_while_loading() -> None:
    config = Config()
    with pytest.raises(CommandError) as caught:
        config.set([("appendonly", "yes")], is_loading=True)
    assert caught.value is LOADING
    config.set([("hz", "20")], is_loading=True)
    assert config.hz == 20


def test_failed_config_set_restores_working_directory() -> None:
    files = MemoryFiles()
    files.directories.append("/other")
    config = load_config("enable-protected-configs yes\ndir /data", files)
    config.on_change("hz", lambda: "no")
    assert config_set_error(config, ("dir", "/nowhere")).endswith(
        "'dir') - No such file or directory"
    )
    assert config.dir == "/data"
    assert config_set_error(config, ("dir", "/other"), ("hz", "11")).endswith("'hz') - no")
    assert (config.dir, files.entered) == ("/data", ["/data", "/data", "/other", "/data"])


# --- files ----------------------------------------------------------------------------------------


def test_later_config_lines_override_but_save_lines_accumulate() -> None:
    config = load_config("hz 20\nHZ 30\nsave 1 2\nsave 3 4 5 6\n")
    assert config.hz == 30
    assert config.format_value("save") == "1 2 3 4 5 6"
    assert load_config('save 1 2\nsave ""').save == ()
    assert load_config('save ""\nsave 1 2').format_value("save") == "1 2"
    assert load_config('save 1 2\nsave ""\nsave 3 4').format_value("save") == "3 4"
    assert load_config("hz 20").format_value("save") == "3600 1 300 100 60 10000"


def test_quoted_config_argument_is_split_into_multiple_values() -> None:
    config = load_config('bind "127.0.0.1 ::1"\nsave "1 2"\nreplicaof "a 7"')
    assert config.bind == ("127.0.0.1", "::1")
    assert config.format_value("save") == "1 2"
    assert config.replicaof == HostAndPort("a", 7)


def test_config_include_loads_nested_files_and_globs() -> None:
    files = MemoryFiles(a="hz 20\ninclude b*", b1="timeout 7", b2="\ntimeout 8\n")
    config = load_config("include a\ninclude nothing*\nport 1", files)
    assert (config.hz, config.timeout, config.port) == (20, 8, 1)
    # A file without a final newline must not continue in the next file.
    files = MemoryFiles(a1="hz 20", a2="port 1\n# A comment.", a3="timeout 7")
    config = load_config("include a*", files)
    assert (config.hz, config.timeout, config.port) == (20, 7, 1)


def test_error_in_included_config_file_reports_line_in_that_file() -> None:
    with pytest.raises(ConfigFileError) as caught:
        load_config("\n\n\ninclude a", MemoryFiles(a="\nhz x"))
    assert (caught.value.line_number, caught.value.line) == (2, "hz x")


def test_config_include_of_missing_file_raises_error() -> None:
    with pytest.raises(UnreadableFileError, match="'b': No such file"):
        load_config("include a", MemoryFiles(a="include b"))


def test_recursive_config_include_raises_error() -> None:
    with pytest.raises(ConfigFileError, match="nested"):
        load_config("include a", MemoryFiles(a="include a"))


def test_no_op_directive_warns_only_once() -> None:
    config = load_config(
        "io-threads-do-reads yes\nio-threads-do-reads no\ntls-ciphersuites a\nhz 20"
    )
    named = [warning.split("'")[1] for warning in config.warnings]
    assert named == ["io-threads-do-reads", "tls-ciphersuites"]
    config.warnings.clear()
    config.set([("tls-ciphersuites", "b"), ("activerehashing", "no")])
    assert [warning.split("'")[1] for warning in config.warnings] == ["activerehashing"]


def test_config_file_tolerates_valkey_module_and_obsolete_directives() -> None:
    config = load_config(
        "primaryauth x\nrdma-port 4\nmodule.setting a b\nloadmodule /x.so a\n"
        "list-max-ziplist-entries 3\nlua-replicate-commands yes\nsentinel\n",
    )
    assert config.masterauth == "x"
    assert [warning.split("'")[1] for warning in config.warnings] == [
        "rdma-port",
        "module.setting",
        "loadmodule",
    ]
    assert config.get(["primaryauth", "rdma-port"]) == []
    with pytest.raises(ConfigFileError, match="not in sentinel mode"):
        load_config("sentinel monitor x")


@pytest.mark.parametrize(
    "line",
    [
        "cluster-replica-priority 1",
        "cluster-replica-no-failover if-empty",
        "forkless-infrastructure-enabled yes",
        "bgsave-default-method forkless",
        "repl-compression lz4",
        "repl-throttling-enabled yes",
        "rdbcompression lz4",
    ],
)
def test_config_file_tolerates_valkey_9_2_with_a_warning(line: str) -> None:
    assert line.split()[0] in load_config(line).warnings[0]


def test_user_and_rename_command_lines_are_kept_in_order() -> None:
    config = load_config("USER a on\nrename-command GET ''\n")
    assert config.file_only_lines == [("user", ["a", "on"]), ("rename-command", ["GET", ""])]


def test_cluster_mode_forces_databases_to_one() -> None:
    assert load_config("databases 4").databases == 4
    config = load_config("cluster-enabled yes")
    assert (config.databases, config.warnings) == (1, [])
    config = load_config("databases 4\ncluster-enabled yes")
    assert config.databases == 1
    assert config.warnings == [
        "WARNING: Changing databases number from 4 to 1 since we are in cluster mode",
    ]


def test_cluster_mode_rejects_replicaof_and_omits_it_from_rewrite() -> None:
    with pytest.raises(ConfigFileError) as caught:
        load_config("replicaof a 1\ncluster-enabled yes")
    assert caught.value.line_number is None
    config = load_config("cluster-enabled yes")
    config.set_without_hooks(Config.replicaof, HostAndPort("a", 1))
    assert "replicaof" not in config.rewrite("")


# --- CONFIG REWRITE -------------------------------------------------------------------------------


def test_config_rewrite_replaces_user_lines_or_drops_them_with_aclfile() -> None:
    config = load_config("hz 10")
    old = "user a on\nuser b on\nuser c on\n"
    assert config.rewrite(old, ["default on", "b off"]).startswith(
        "user default on\nuser b off\n\n# Generated",
    )
    assert config.rewrite(old).startswith(old)
    assert "user" not in load_config("aclfile /x").rewrite(old, ["default on"]).replace(
        "masteruser", ""
    )


def test_config_rewritten_with_all_defaults_loads_to_same_values() -> None:
    config = Config()
    text = config.rewrite("", shows_defaults=True)
    assert "\nport 6379\n" in text
    reloaded = Config()
    reloaded.load(text)
    assert reloaded.get(["*"]) == config.get(["*"])


def test_config_rewrite_prevents_newline_injection_through_values() -> None:
    config = Config(MemoryFiles(), directory="/data")
    for name, old in config.get(["*"]):
        for value in ("x\nextension /a.py", f"{old}\nextension /a.py", '"x\\nextension" 1'):
            with suppress(CommandError):
                config.set([(name, value)])
                assert "\nextension" not in config.rewrite(""), name
    assert "\nextension" not in load_config('replicaof "x\\nextension" 1').rewrite("")


def test_non_default_values_survive_config_rewrite() -> None:
    config = load_config(
        'bind ""\nsave ""\nnotify-keyspace-events AKEn\nlatency-tracking-info-percentiles ""\n'
        "maxmemory-clients 5%\nunixsocketperm 640\nmaxmemory 18446744073709551615\n"
        "list-max-listpack-size -5\nclient-output-buffer-limit slave 1 2 3\n"
        'masterauth "\\xff\\x00 \'"\nlogfile "a b"\noom-score-adj relative\nreplicaof a 1\n'
        "shutdown-on-sigterm nosave now force\ndbfilename ''\n",
    )
    reloaded = load_config(config.rewrite(""))
    names = [name for name, _ in config.get(["*"])]
    assert {name: reloaded.format_value(name) for name in names} == {
        name: config.format_value(name) for name in names
    }
    assert reloaded.notify_keyspace_events == config.notify_keyspace_events


def test_directives_and_values_of_newer_versions_cause_a_warning() -> None:
    config = Config()
    config.load("off-cpu-tracking yes\ncluster-slot-stats-enabled cpu\n")
    assert config.cluster_slot_stats_enabled
    assert config.warnings == [
        "Directive 'off-cpu-tracking' is accepted, but has no effect in Clustrio.",
        "'cluster-slot-stats-enabled cpu' is not available here: using 'yes' instead.",
    ]
    Config().load('tls-auth-clients-user off\ntls-expected-peer-name ""\n')
    for line in ("tls-auth-clients-user CN", "tls-expected-peer-name a b"):
        with pytest.raises(ConfigFileError, match="restricts access"):
            Config().load(line)
    with pytest.raises(CommandError, match="restricts access"):
        Config().set([("tls-auth-clients-user", "CN")])
    with pytest.raises(ConfigFileError, match="Did you mean 'maxmemory-policy'"):
        Config().load("maxmemory-polisy allkeys-lru\n")


def test_config_set_restores_old_value_if_a_hook_raises() -> None:
    config = Config()
    applied: list[int] = []

    def apply() -> None:
        applied.append(20 // (config.maxmemory_samples - 1))

    config.on_change("maxmemory-samples", apply)
    with pytest.raises(ZeroDivisionError):
        config.set([("hz", "20"), ("maxmemory-samples", "1")])
    assert (config.hz, config.maxmemory_samples, applied) == (10, 5, [5])
