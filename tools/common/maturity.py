"""The maturity of each feature. Only Core features have a stable interface.

The marks in `--help` and in the reference, the list in the documentation and the snapshot of the
stable interface are derived from `FEATURES`. See `tools/dev/interface/README.md`.
"""

from collections.abc import Mapping
from enum import StrEnum, auto
from typing import Final, NamedTuple


class Maturity(StrEnum):
    """The levels, from the most mature to the least."""

    CORE = auto()
    BETA = auto()
    EXPERIMENTAL = auto()


class Feature(NamedTuple):
    title: str
    #: The page that describes the feature, relative to `docs/pages`.
    page: str
    #: Its public names, written as in the snapshot. Each name includes its options and members.
    names: tuple[str, ...] = ()


#: What each level promises, as a complete sentence.
PROMISES: Final[Mapping[Maturity, str]] = {
    Maturity.CORE: "The interface is stable.",
    Maturity.BETA: "Names and defaults may change in any release, with an entry in the changelog.",
    Maturity.EXPERIMENTAL: "The feature may change or be removed in any release, without notice.",
}

#: A public name is Core unless a Beta or experimental feature lists it.
FEATURES: Final[Mapping[Maturity, tuple[Feature, ...]]] = {
    Maturity.CORE: (
        Feature("Redis commands, scripting and pub/sub", "reference/differences.md"),
        Feature("persistence, replication, ACLs and TLS", "operate/deploy.md"),
        Feature("clustering", "operate/by-hand.md"),
        Feature("the admin CLI", "reference/cluster-cli.md"),
        Feature("`clustrio cli`", "develop/cli.md"),
        Feature("the embedded server and local clusters", "testing/local-clusters.md"),
        Feature("pytest fixtures", "testing/pytest.md"),
        Feature("chaos testing", "reference/chaos.md"),
    ),
    Maturity.BETA: (
        Feature(
            "`clustrio.Cache`",
            "cache/functions.md",
            ("package clustrio.tools.cache", "command LEASE"),
        ),
        Feature("rate limits", "cache/locks.md", ("command THROTTLE", "command CL.THROTTLE")),
        Feature("JSON", "reference/json.md"),
        Feature("search", "reference/search.md", ("directive search-partial-results",)),
        Feature("time series", "reference/time-series.md"),
        Feature("vector sets", "reference/vector-sets.md"),
        Feature("arrays", "reference/arrays.md"),
        Feature("probabilistic types", "reference/commands/module.md"),
        Feature(
            "Python extensions",
            "develop/extensions.md",
            ("directive extension-time-limit", "directive extension-workers", "shell reload"),
        ),
        Feature(
            "self-managing clusters of three or more ordinary shards",
            "operate/self-managing.md",
            ("directive cluster-join", "directive cluster-replicas", "directive cluster-shards"),
        ),
        Feature("their Helm chart with volumes and TLS", "operate/kubernetes.md"),
        Feature(
            "Sentinel",
            "operate/sentinel.md",
            (
                "object SentinelNode",
                "pytest-fixture redis_sentinel",
                "pytest-fixture redis_sentinel_proc",
                "python clustrio.LocalSentinel",
                "shell sentinel",
            ),
        ),
        Feature("the proxy", "develop/proxy.md#starting-the-proxy", ("shell proxy",)),
        Feature(
            "backups",
            "operate/backups.md",
            ("command CLUSTER MARKBACKUP", "shell cluster backup", "shell cluster restore"),
        ),
        Feature("imports", "compare/migration.md#2-copy-the-data", ("shell cluster import",)),
        Feature(
            "the HTTP port and metrics",
            "reference/http.md",
            ("directive http-port", "directive tls-http"),
        ),
        Feature(
            "adaptive eviction and cache sizing",
            "cache/eviction.md",
            ("directive miss-ratio-curve",),
        ),
        Feature(
            "the live page",
            "develop/up.md#using-the-live-page",
            ("shell page", "shell up --no-page"),
        ),
        Feature(
            "the data browser", "develop/data.md", ("python clustrio.Server.browse", "shell browse")
        ),
        Feature("capacity planning", "operate/capacity-planning.md", ("shell capacity",)),
    ),
    Maturity.EXPERIMENTAL: (
        Feature(
            "durable shards",
            "operate/durable.md",
            (
                "directive cluster-durable",
                "directive cluster-durable-witness",
                "directive cluster-read-leases",
                "json cluster check durable",
                "json cluster top nodes[].durable",
                "json status durable",
                "shell chaos durability",
                "shell up --durable",
            ),
        ),
        Feature(
            "other self-managing clusters and chart configurations",
            "operate/self-managing.md#try-it-on-one-machine",
            ("python clustrio.LocalCluster(join=...)", "shell up --join"),
        ),
        Feature(
            "commands and settings that control a self-managing cluster",
            "operate/self-managing.md#3-scale-the-cluster",
            (
                "command CLUSTER PLAN",
                "command CLUSTER RESTORE",
                "command CLUSTER RETIRE",
                "command CLUSTER SHAPE",
                "directive cluster-await-restore",
                "directive cluster-give-up",
                "directive cluster-replace-after",
                "python clustrio.LocalCluster.remove_node",
                "python clustrio.LocalCluster.wait_for_shape",
                "shell cluster restore --if-waiting",
                "shell cluster retire",
                "shell cluster shape",
            ),
        ),
        Feature(
            "`cluster-set-aside`",
            "operate/set-aside.md#discarding-the-keys-instead",
            ("directive cluster-set-aside",),
        ),
        Feature(
            "the cache's write-behind and outbox",
            "cache/updates.md#using-a-writer-or-an-outbox-table",
        ),
        Feature(
            "`pytest --redis-faults`",
            "testing/find-bugs.md",
            (
                "pytest-option --redis-faults",
                "pytest-option --redis-faults-limit",
                "pytest-option --redis-faults-replay",
            ),
        ),
        Feature(
            "the control port",
            "reference/control-port.md",
            ("python clustrio.LocalCluster.attach", "shell events"),
        ),
        Feature(
            "metrics that are labeled as experimental", "reference/http.md#monitoring-endpoints"
        ),
        Feature("`clustrio.extension.unstable`", "develop/extensions.md#writing-extensions"),
        Feature("the Python API for chaos tests", "reference/chaos.md#running-a-plan"),
        Feature(
            "the Porcupine export",
            "reference/chaos.md#checking-a-history-with-porcupine",
            ("shell chaos export",),
        ),
        Feature("`clustrio sim`", "how/testing.md#deterministic-simulation", ("shell sim",)),
    ),
}
MATURITY_BY_NAME: Final[Mapping[str, Maturity]] = {
    name: maturity
    for maturity, features in FEATURES.items()
    for feature in features
    for name in feature.names
}
#: The characters that separate a name from one of its subcommands, options or members.
_SEPARATORS: Final = " .[("


def maturity_of(name: str) -> Maturity:
    """Return the maturity of a name such as `shell cluster backup --keep`.

    A name that no feature lists inherits the maturity of its closest parent.
    """
    while name and name not in MATURITY_BY_NAME:
        name = name[: max(0, *map(name.rfind, _SEPARATORS))]
    return MATURITY_BY_NAME.get(name, Maturity.CORE)


def label_of(name: str) -> str:
    """Return "beta" or "experimental", or an empty string if the name is Core."""
    maturity = maturity_of(name)
    return "" if maturity is Maturity.CORE else maturity.value


def with_label(text: str, name: str) -> str:
    """Append "(beta)" or "(experimental)" to the summary of a name that isn't Core."""
    label = label_of(name)
    return f"{text} ({label})" if label else text
