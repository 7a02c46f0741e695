"""A sentinel's state: the monitored primaries, their replicas, and the other sentinels.

All times are monotonic milliseconds, supplied by the caller.
"""

import enum
from collections.abc import Iterator
from ipaddress import ip_address
from typing import Final

from attrs import define, field, fields

from ....node.safeguards import ALL_SAFEGUARDS, Safeguards
from ....slots.address import Address

#: Redis' default for `replica-priority`.
DEFAULT_REPLICA_PRIORITY: Final = 100


@define
class Timings:
    """The periods and timeouts that SENTINEL DEBUG can show and change, in milliseconds."""

    info_period: int = 10_000
    ping_period: int = 1_000
    ask_period: int = 1_000
    publish_period: int = 2_000
    default_down_after: int = 30_000
    default_failover_timeout: int = 180_000
    tilt_trigger: int = 2_000
    tilt_period: int = 30_000
    slave_reconf_timeout: int = 10_000
    min_link_reconnect_period: int = 15_000
    election_timeout: int = 10_000
    script_max_runtime: int = 60_000
    script_retry_delay: int = 30_000


#: Maps the option names of SENTINEL DEBUG to attribute names.
TIMING_NAMES: Final = {each.name.replace("_", "-"): each.name for each in fields(Timings)}


@define(eq=False)
class Link:
    """The connections to an instance. A peer sentinel has one link for all primaries."""

    #: The time of the last valid reply to a PING.
    last_valid_reply_at: int
    #: The time of the last reply of any kind to a PING.
    last_ping_reply_at: int
    #: When the oldest PING without a valid reply was sent. Initially, when the link was created.
    ping_pending_since: int | None
    ping_sent_at: int = -1_000_000
    connect_attempted_at: int = -1_000_000
    #: The command connection, which is set as soon as it is requested.
    command_connection_id: int | None = None
    command_opened_at: int | None = None
    #: The pub/sub connection, which receives hello messages.
    pubsub_connection_id: int | None = None
    pubsub_opened_at: int | None = None
    is_subscribed: bool = False
    pubsub_received_at: int = 0
    pending_command_count: int = 0
    #: Our own address, as seen by the instance.
    local_host: str = ""


def new_link(now: int) -> Link:
    """Return an unconnected link whose down-after timer starts now."""
    return Link(
        last_valid_reply_at=now,
        last_ping_reply_at=now,
        ping_pending_since=now,
        pubsub_received_at=now,
    )


@define(eq=False)
class Instance:
    """A monitored process: a primary, a replica or another sentinel."""

    address: Address
    link: Link
    down_after: int
    run_id: str = ""
    #: When this sentinel marked the instance as subjectively down (S_DOWN).
    sdown_since: int | None = None
    #: When the instance last entered or left the S_DOWN state.
    sdown_changed_at: int = 0
    hello_sent_at: int = -1_000_000


@define(eq=False)
class DataInstance(Instance):
    """A primary or replica, with the data from its last INFO reply."""

    info_text: str = ""
    info_received_at: int | None = None
    info_requested_at: int = -1_000_000
    reported_role: str = ""
    reported_role_changed_at: int = 0
    we_sent_script_kill: bool = False
    replication_offset: int = 0


class ReconfState(enum.Enum):
    """A replica's progress in switching to the new primary."""

    NONE = ""
    SENT = "reconf_sent"
    IN_PROGRESS = "reconf_inprog"
    DONE = "reconf_done"


@define(eq=False, kw_only=True)
class Replica(DataInstance):
    """A replica, or a former primary that should become a replica."""

    primary: Primary
    priority: int = DEFAULT_REPLICA_PRIORITY
    is_announced: bool = True
    primary_host: str = ""
    primary_port: int = 0
    primary_link_up: bool = False
    primary_link_down_ms: int = 0
    primary_changed_at: int = 0
    reconf_state: ReconfState = ReconfState.NONE
    reconf_sent_at: int = 0
    #: Set for a replaced primary, which is demoted as soon as it reports that role again.
    skips_demotion_grace: bool = False

    @property
    def name(self) -> str:
        """The replica's address, which serves as its name."""
        return str(self.address)

    @property
    def is_identified(self) -> bool:
        """Whether INFO has shown which process is at the other end of the current connection."""
        opened_at = self.link.command_opened_at
        received_at = self.info_received_at
        return opened_at is not None and received_at is not None and received_at >= opened_at


@define(eq=False, kw_only=True)
class PeerSentinel(Instance):
    """Another sentinel that monitors the same primary."""

    primary: Primary
    reports_primary_down: bool = False
    down_query_sent_at: int = -1_000_000
    down_reply_received_at: int = -1_000_000
    voted_leader_id: str = ""
    vote_epoch: int = 0
    hello_received_at: int = 0
    #: The primary's configuration epoch in this peer's last hello message.
    reported_config_epoch: int = -1
    reported_current_epoch: int = -1


class FailoverStage(enum.Enum):
    """The stages of a failover in order, with the names that SENTINEL MASTER reports."""

    NONE = "none"
    ELECTION = "wait_start"
    REPLICA_SELECTION = "select_slave"
    PROMOTION = "send_slaveof_noone"
    AWAIT_PROMOTION = "wait_promotion"
    RECONFIGURATION = "reconf_slaves"
    SWITCH_ADDRESS = "update_config"


@define(eq=False)
class Failover:
    """One attempt to replace a primary."""

    epoch: int
    started_at: int
    is_forced: bool = False
    #: Whether the primary's writes are paused before the promotion, and it is demoted right after.
    is_handover: bool = False
    stage: FailoverStage = FailoverStage.ELECTION
    stage_entered_at: int = 0
    promoted_replica: Replica | None = None
    #: When the promotion command was last sent.
    promotion_sent_at: int = 0
    #: When writes to a healthy primary were paused to let the replica catch up.
    writes_paused_at: int | None = None

    @property
    def is_promotion_confirmed(self) -> bool:
        """Whether the promotion was confirmed, after which it can't be rolled back."""
        return self.stage in (FailoverStage.RECONFIGURATION, FailoverStage.SWITCH_ADDRESS)


@define(eq=False)
class Primary(DataInstance):
    """A monitored primary, identified by its name."""

    name: str = ""
    quorum: int = 1
    failover_timeout: int = 180_000
    parallel_syncs: int = 1
    reboot_down_after: int = 0
    rebooted_at: int | None = None
    auth_user: str = ""
    auth_pass: str = ""
    notification_script: str = ""
    reconfig_script: str = ""
    #: Each original name, as the user wrote it, and its replacement, by the name in lowercase.
    renamed_commands: dict[str, tuple[str, str]] = field(factory=dict)
    config_epoch: int = 0
    #: When its address last changed or a replica was added. More changes are likely to follow.
    topology_changed_at: int = 0
    #: The sentinel that we last voted for, and the epoch of that vote.
    we_voted_for_id: str = ""
    leader_epoch: int = 0
    #: When a quorum agreed that the primary is objectively down (O_DOWN).
    odown_since: int | None = None
    failover: Failover | None = None
    #: The number of failover attempts since the primary failed.
    failover_attempts: int = 0
    #: The earliest time at which we may start a failover, unless the `expected_leader_id` sentinel
    #: is down.
    earliest_failover_at: int = -1_000_000
    #: The ID of the other sentinel that is expected to lead the failover, if any.
    expected_leader_id: str = ""
    replicas: dict[str, Replica] = field(factory=dict)
    peer_sentinels: dict[str, PeerSentinel] = field(factory=dict)

    @property
    def address_for_clients(self) -> Address:
        """The address given to clients, which changes as soon as a promotion is confirmed."""
        failover = self.failover
        if (
            failover is not None
            and failover.is_promotion_confirmed
            and failover.promoted_replica is not None
        ):
            return failover.promoted_replica.address
        return self.address

    def renamed_command(self, name: str) -> str:
        """Return the name that a command has on these instances (see `rename-command`)."""
        return self.renamed_commands.get(name.lower(), (name, name))[1]


@define
class ScriptJob:
    """A queued or running script."""

    job_id: int
    args: tuple[str, ...]
    started_at: int | None = None
    earliest_start_at: int = 0
    attempt_count: int = 0
    process_id: int = 0


@define
class SentinelState:
    """The complete state of a sentinel."""

    my_id: str
    current_epoch: int = 0
    primaries: dict[str, Primary] = field(factory=dict)
    timings: Timings = field(factory=Timings)
    safeguards: Safeguards = ALL_SAFEGUARDS
    tilt_since: int | None = None
    script_jobs: list[ScriptJob] = field(factory=list)
    link_by_connection_id: dict[int, Link] = field(factory=dict)
    last_connection_id: int = 0
    last_script_job_id: int = 0
    announce_ip: str = ""
    announce_port: int = 0
    #: The port that we announce, unless `announce-port` is set.
    own_port: int = 0
    deny_scripts_reconfig: bool = True
    resolve_hostnames: bool = False
    announce_hostnames: bool = False
    sentinel_user: str = ""
    sentinel_pass: str = ""
    #: Our `requirepass`, which is also sent to other sentinels unless `sentinel-pass` is set.
    own_password: str = ""
    #: The crash points enabled by SENTINEL SIMULATE-FAILURE.
    simulated_crash_points: frozenset[str] = frozenset()
    #: Maps host names to IP addresses, as resolved by the I/O layer.
    ip_by_hostname: dict[str, str] = field(factory=dict)

    def needs_resolving(self, host: str) -> bool:
        """Return whether `host` is a name that still has to be resolved."""
        return (
            self.resolve_hostnames and not is_ip(host) and host.lower() not in self.ip_by_hostname
        )

    def resolved_ip(self, host: str) -> str:
        """Return a host's IP address, or its name if it hasn't been resolved yet."""
        return self.ip_by_hostname.get(host.lower(), host)

    def announced_address(self, address: Address) -> Address:
        """Return an address in the form that is announced to clients and other instances."""
        if self.announce_hostnames and self.resolve_hostnames:
            return address
        return Address(self.resolved_ip(address.host), address.port)

    def canonical_address(self, address: Address) -> Address:
        """Return an address in a form that can be compared, with its IP address if known."""
        return Address(self.resolved_ip(address.host).lower(), address.port)

    def is_same_address(self, one: Address, other: Address) -> bool:
        """Return whether two addresses refer to the same endpoint."""
        return self.canonical_address(one) == self.canonical_address(other)

    def instances(self) -> Iterator[tuple[Primary, Instance]]:
        """Yield a (primary, instance) pair for every monitored instance."""
        for primary in list(self.primaries.values()):
            yield primary, primary
            for replica in list(primary.replicas.values()):
                yield primary, replica
            for peer in list(primary.peer_sentinels.values()):
                yield primary, peer


def is_ip(host: str) -> bool:
    """Return whether `host` is an IP address rather than a name."""
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def instance_type(instance: Instance) -> str:
    """Return an instance's type, as it appears in events and flags."""
    if isinstance(instance, Primary):
        return "master"
    return "slave" if isinstance(instance, Replica) else "sentinel"


def primary_for(instance: Instance) -> Primary:
    """Return the primary that an instance belongs to. A primary belongs to itself."""
    if isinstance(instance, Replica | PeerSentinel):
        return instance.primary
    assert isinstance(instance, Primary)
    return instance


def is_connected(instance: Instance) -> bool:
    """Return whether all required connections to an instance are established."""
    link = instance.link
    return link.command_opened_at is not None and (
        isinstance(instance, PeerSentinel) or link.is_subscribed
    )


def has_command_connection(instance: Instance) -> bool:
    """Return whether the command connection to an instance is established."""
    return instance.link.command_opened_at is not None
