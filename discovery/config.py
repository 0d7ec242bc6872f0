"""The settings of gossip."""

from dataclasses import dataclass

from quorumlog._base.scalars import convert_fields
from quorumlog.errors import ConfigError

_POSITIVE = (
    "probe_interval_s",
    "probe_timeout_s",
    "gossip_interval_s",
    "gossip_to_the_dead_s",
    "push_pull_interval_s",
    "reconnect_interval_s",
    "forget_after_s",
    "stream_timeout_s",
    "seed_retry_s",
    "leave_timeout_s",
    "key_check_interval_s",
)
_AT_LEAST_ONE = (
    "suspicion_multiplier",
    "suspicion_max_multiplier",
    "awareness_max",
    "indirect_checks",
    "gossip_fanout",
    "retransmit_multiplier",
    "max_members",
    "max_streams",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class GossipConfig:
    """The defaults are those of memberlist for a local network. Durations are in seconds.

    Raises ``ConfigError`` for an invalid value or combination of values.
    """

    probe_interval_s: float = 1.0
    """Time between two probes. A shorter one detects failures sooner and sends more packets."""

    probe_timeout_s: float = 0.5
    """Time to wait for an ack before other members are asked to ping. Less than the interval."""

    indirect_checks: int = 3
    """Members that are asked to ping the target. More of them tolerate more packet loss."""

    suspicion_multiplier: int = 4
    """The shortest suspicion lasts this x log10(members) x probe interval, once enough members have
    confirmed it. A greater value tolerates longer pauses and detects failures later."""

    suspicion_max_multiplier: int = 6
    """Without confirmations, a suspicion lasts up to this many times longer."""

    awareness_max: int = 8
    """Limit of the local health score. A node that misses answers itself waits up to this many
    times longer before it suspects others (Lifeguard §IV-A)."""

    gossip_interval_s: float = 0.2
    """Time between two rounds of broadcasts. Without broadcasts, nothing is sent."""

    gossip_fanout: int = 3
    """Members that get the broadcasts of one round."""

    gossip_to_the_dead_s: float = 30.0
    """A failed member still gets broadcasts for this time, so that it can refute."""

    retransmit_multiplier: int = 4
    """Each broadcast is sent this x ln(members + 1) times, rounded up."""

    push_pull_interval_s: float = 30.0
    """Time between two push/pulls with a random member. They repair the effects of packet loss."""

    reconnect_interval_s: float = 10.0
    """Time between two push/pulls with a random failed member, which heal partitions and find
    members that have restarted."""

    forget_after_s: float = 24 * 3600.0
    """Members that failed or left are forgotten after this time."""

    stream_timeout_s: float = 10.0
    """A push/pull over TCP is aborted after this time."""

    stream_probes: bool = True
    """Also ping over TCP if there is no ack over UDP, so that lost packets alone fail no member."""

    seed_retry_s: float = 30.0
    """Longest time between two attempts to reach the seeds. While the node knows no other member,
    the time starts at a fortieth of this and doubles. Later, the node contacts only seeds that are
    not members, at this interval."""

    leave_timeout_s: float = 3.0
    """Longest time that ``leave`` waits until the other members have been sent the leave."""

    packet_bytes: int = 1400
    """Limit for a sent UDP packet with label and encryption, below the MTU of usual networks."""

    label: str = ""
    """Packets and streams with another label, or without it, are rejected, so that two clusters on
    one network cannot merge by mistake. At most 255 bytes. It is sent unencrypted and is no
    protection."""

    verify_incoming: bool = True
    """With keys, accept only encrypted messages. Set to False while encryption is being enabled."""

    verify_outgoing: bool = True
    """With keys, encrypt all messages. Set to False in the first step of enabling encryption."""

    key_check_interval_s: float = 5.0
    """Time between two checks of the key file."""

    max_members: int = 4096
    """Limit of known members, including failed ones. Further ones are ignored."""

    max_streams: int = 64
    """Limit of incoming TCP streams at the same time. Further ones are closed at once."""

    @staticmethod
    def lan() -> "GossipConfig":
        """Settings for one data centre. A failure is detected after 5 to 10 seconds."""
        return GossipConfig()

    @staticmethod
    def local() -> "GossipConfig":
        """Settings for one machine and for tests. A failure is detected after 1 to 4 seconds."""
        return GossipConfig(
            probe_interval_s=0.5,
            probe_timeout_s=0.25,
            suspicion_multiplier=3,
            gossip_interval_s=0.05,
            gossip_to_the_dead_s=15.0,
            push_pull_interval_s=5.0,
            reconnect_interval_s=2.0,
            stream_timeout_s=3.0,
            seed_retry_s=4.0,
            leave_timeout_s=1.0,
        )

    def __post_init__(self) -> None:
        convert_fields(self)
        for name in _POSITIVE:
            value = getattr(self, name)
            if not 0 < value <= 30 * 24 * 3600:
                raise ConfigError(f"{name} must be above 0 and at most 30 days, not {value}")
        for name in _AT_LEAST_ONE:
            if not 1 <= getattr(self, name) <= 100_000:
                raise ConfigError(f"{name} must be 1 to 100000, not {getattr(self, name)}")
        if self.probe_timeout_s >= self.probe_interval_s:
            raise ConfigError(
                "probe_timeout_s must be shorter than probe_interval_s "
                f"({self.probe_interval_s}), to leave time for indirect probes, not "
                f"{self.probe_timeout_s}"
            )
        if not 1024 <= self.packet_bytes <= 65_000:
            raise ConfigError(
                "packet_bytes must be 1024 to 65000, without the overhead of labels and "
                f"encryption, not {self.packet_bytes}"
            )
