"""Known bugs of the Kafka listener, which the simulator must find."""

from collections.abc import Callable, Generator
from contextlib import nullcontext
from dataclasses import replace
from typing import Any, Final

from quorumlog.client.tables import ClusterTable
from quorumlog.coordination.transactions import TransactionBuilder
from quorumlog.errors import OutcomeUnknown
from quorumlog.log.cleaning import record_filter
from quorumlog.log.format.batch import iterate_batches
from quorumlog.log.format.kafka import layout
from quorumlog.server.broker.roles.replicas import ReplicaBroker
from quorumlog.server.broker.roles.writes import WriteBroker
from quorumlog.server.cleaning import compaction
from quorumlog.server.groups.stores.moving import Arrival
from quorumlog.server.kafka import call, holes
from quorumlog.server.kafka.appending import Appender
from quorumlog.server.kafka.batches import outgoing
from quorumlog.server.kafka.cluster import Cluster, ClusterView
from quorumlog.server.kafka.groups import calls, coordinator
from quorumlog.server.kafka.groups.positions import Positions
from quorumlog.server.kafka.groups.rebalance import Group
from quorumlog.server.kafka.leaders import Leaders
from quorumlog.server.kafka.refused_batches import RefusedBatches
from quorumlog.server.kafka.requests import produce
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.partition.producers import ProducerTable
from sim.executor import ExecutorSpeed
from sim.kafka import seeds
from sim.kafka.seeds import (
    ACKS_0,
    ACKS_1,
    ACKS_ALL,
    ASSIGNER,
    CREATOR,
    FAUST,
    JAVA,
    KAFKA_GO,
    KAFKA_PYTHON,
    KAFKAJS,
    LIBRDKAFKA,
    MEMBER,
    QUIX,
)
from sim.kafka.workload import keep_nothing
from sim.mutant import Mutant
from sim.network import LinkQuality
from sim.swarm import Swarm

_FEW: Final = 5
_SOME: Final = 15
_MANY: Final = 30

_Shape = Callable[[Swarm], Swarm]


def with_only(
    kinds: tuple[str, ...], *faults: str, topic: str = seeds.KEPT, breaks: float = 0.0, **more: Any
) -> _Shape:
    """Use three nodes with these clients and these faults, and little else. ``more`` are other
    fields of the swarm."""

    def shape(drawn: Swarm) -> Swarm:
        swarm = replace(
            seeds.with_kafka_clients(drawn, *kinds, topic=topic),
            nodes=3,
            moves=False,
            churns=False,
            replaces=False,
            slow_disks=False,
            faults=faults,
            fault_interval_s=0.4,
            fault_duration_s=6.0,
            link=LinkQuality(longest_s=0.01, stream_break=breaks),
            executor=ExecutorSpeed(),
        )
        return replace(swarm, **more)

    return shape


def _overloaded(producer: str) -> _Shape:
    return lambda drawn: seeds.with_overload(with_only((producer,) * 4)(drawn))


def returns(value: Any) -> Callable[[Any], Any]:
    return lambda right: lambda *arguments: value


def returns_at_once(value: Any) -> Callable[[Any], Any]:
    async def wrong(*arguments: Any) -> Any:
        return value

    return lambda right: wrong


# -- producers ---------------------------------------------------------------------------------


def _unknown_as_not_leader(code_of: Any) -> Any:
    return lambda error: (
        Code.NOT_LEADER_OR_FOLLOWER if isinstance(error, OutcomeUnknown) else code_of(error)
    )


def _refuses_and_goes_on(note_refusal: Any) -> Any:
    def wrong(self: Any, *arguments: Any) -> None:
        note_refusal(self, *arguments)
        self.call.peer.is_refused = False

    return wrong


def _only_from_sequence_0(produce_for_kafka: Any) -> Any:
    def wrong(self: WriteBroker, topic: str, partition: int, draft: Any) -> Any:
        append = WriteBroker.produce if draft.sequence else produce_for_kafka
        return append(self, topic, partition, draft)

    return wrong


def _no_turn_for_the_unknown(check_turn: Any) -> Any:
    def wrong(self: Appender, sender: Any, number: Any) -> None:
        topic, partition, producer_id = sender
        epoch, _ = number
        if self._broker.next_sequence(topic, partition, producer_id, epoch) is not None:
            check_turn(self, sender, number)

    return wrong


_NO_WAIT: Final = Mutant("no wait for a transfer", ReplicaBroker, "is_elected", returns(False), 0)

_NO_PATIENCE: Final = Mutant("no wait for room", produce._Produce, "_may_wait", returns(False), 0)

_FORGETS: Final = Mutant(
    "Kafka producer forgotten with its expired records",
    ProducerTable,
    "recent_before",
    returns({}),
    _SOME,
    with_only((LIBRDKAFKA, JAVA, KAFKA_PYTHON), "pause", "reset", topic=seeds.EXPIRED, breaks=0.05),
)

_OF_PRODUCERS: Final = (
    Mutant(
        "unknown outcome answered as NOT_LEADER",
        call,
        "code_of",
        _unknown_as_not_leader,
        _FEW,
        with_only((LIBRDKAFKA, LIBRDKAFKA), "transfer"),
    ),
    Mutant(
        "batch behind a refused one looks like a gap",
        RefusedBatches,
        "awaits_retry",
        returns(False),
        _SOME,
        with_only((LIBRDKAFKA,) * 4, "transfer", fault_interval_s=0.05),
        also=_NO_WAIT,
    ),
    Mutant(
        "overload refuses one batch and accepts the next",
        produce._Produce,
        "_note_refusal",
        _refuses_and_goes_on,
        _SOME,
        _overloaded(ACKS_ALL),
        also=_NO_PATIENCE,
    ),
    Mutant(
        "overload reorders batches with acks=1",
        produce._Produce,
        "_note_refusal",
        _refuses_and_goes_on,
        _SOME,
        _overloaded(ACKS_1),
        also=_NO_PATIENCE,
    ),
    Mutant(
        "overload drops batches with acks=0",
        produce._Produce,
        "_may_wait",
        returns(False),
        _SOME,
        _overloaded(ACKS_0),
    ),
    _FORGETS,
    replace(
        _FORGETS,
        name="Kafka producer forgotten with its uploaded records",
        shape=with_only(
            (LIBRDKAFKA, JAVA, KAFKA_PYTHON), "pause", "reset", topic=seeds.UPLOADED, breaks=0.05
        ),
    ),
    Mutant(
        "quiet producer refused after retention",
        WriteBroker,
        "produce_for_kafka",
        _only_from_sequence_0,
        _FEW,
        with_only((KAFKA_PYTHON,), topic=seeds.EXPIRED),
        also=_FORGETS,
    ),
    Mutant(
        "producer refused in a topic created again",
        WriteBroker,
        "produce_for_kafka",
        _only_from_sequence_0,
        _FEW,
        with_only((LIBRDKAFKA,), "transfer", topic=seeds.RECREATED),
    ),
    Mutant(
        "unknown producer overtakes its refused batch",
        Appender,
        "_check_turn",
        _no_turn_for_the_unknown,
        _SOME,
        with_only(
            (LIBRDKAFKA,) * 8,
            "transfer",
            topic=seeds.RECREATED,
            fault_interval_s=0.1,
            link=LinkQuality(longest_s=0.04),
        ),
        also=_NO_WAIT,
    ),
)


# -- compacted topics --------------------------------------------------------------------------


def _empty_batch_for_a_hole(translate: Any) -> Any:
    def wrong(
        data: bytes, offset: int, max_bytes: int, **more: Any
    ) -> Generator[None, None, tuple[list[Any], int]]:
        batches, end = yield from translate(data, offset, max_bytes, **more)
        hole_end = max((each.header.next_offset for each in iterate_batches(data)), default=0)
        if batches or hole_end <= offset:
            return batches, end
        no_times = layout.NO_TIME, layout.NO_TIME
        return [outgoing._head(offset, hole_end, -1, 0, no_times, 0, b"")], hole_end

    return wrong


_NO_MARKERS: Final = Mutant(
    "no marker in a last hole",
    holes,
    "skips_markers",
    returns(False),
    _FEW,
    with_only((JAVA, QUIX), topic=seeds.ENDS_IN_A_HOLE),
)

_OF_HOLES: Final = (
    Mutant(
        "fetch in a hole has no record for kafka-go",
        outgoing,
        "translate",
        _empty_batch_for_a_hole,
        _FEW,
        with_only((JAVA, KAFKA_GO), topic=seeds.COMPACTED),
    ),
    Mutant(
        "fetch in a hole has no record for KafkaJS",
        outgoing,
        "translate",
        _empty_batch_for_a_hole,
        _SOME,
        with_only((JAVA, JAVA, KAFKAJS), topic=seeds.COMPACTED),
    ),
    Mutant(
        "last record of a changelog compacted away",
        compaction,
        "_first_kept_offset",
        lambda right: keep_nothing,
        _FEW,
        with_only((JAVA, QUIX), topic=seeds.COMPACTED),
        also=_NO_MARKERS,
    ),
    _NO_MARKERS,
    Mutant(
        "marker for a client that takes it for a record",
        holes,
        "skips_markers",
        returns(True),
        _FEW,
        with_only((JAVA, KAFKA_GO), topic=seeds.ENDS_IN_A_HOLE),
    ),
    Mutant(
        "end after a last hole for a client that waits for a record",
        holes,
        "needs_last_record",
        returns(False),
        _FEW,
        with_only((JAVA, FAUST), topic=seeds.ENDS_IN_A_HOLE),
    ),
)


# -- stored bodies -----------------------------------------------------------------------------


def _keeps_the_codec(shrink_like: Any) -> Any:
    return lambda plain, codec: (shrink_like(plain, codec)[0], codec)


def _with_the_producers_offset(translate: Any) -> Any:
    def wrong(*arguments: Any, **options: Any) -> Generator[None, None, tuple[Any, int]]:
        parts, end = yield from translate(*arguments, **options)
        return parts and [bytes(8) + b"".join(parts)[8:]], end

    return wrong


_OF_BODIES: Final = (
    Mutant(
        "compacted batch keeps the codec of Kafka's body",
        record_filter,
        "shrink_like",
        _keeps_the_codec,
        _FEW,
        with_only((JAVA, QUIX), topic=seeds.COMPACTED),
    ),
    Mutant(
        "stored batch sent with the producer's base offset",
        outgoing,
        "translate",
        _with_the_producers_offset,
        _FEW,
        with_only((JAVA, KAFKAJS)),
    ),
)


# -- metadata ----------------------------------------------------------------------------------


def _always_in_the_majority(reaches_majority: Any) -> Any:
    async def wrong(self: Leaders) -> bool:
        await reaches_majority(self)
        return True

    return wrong


_OF_METADATA: Final = (
    Mutant(
        "node that is cut off gives Metadata",
        Leaders,
        "reaches_majority",
        _always_in_the_majority,
        _FEW,
        with_only((JAVA, KAFKAJS), long_cut=True),
    ),
    Mutant(
        "node gives Metadata before it is a broker",
        Cluster,
        "_are_known",
        lambda are_known: lambda self, nodes: are_known(self, ()),
        _SOME,
        with_only((JAVA,)),
        also=Mutant("", Cluster, "_view_with", lambda _: lambda self, *view: ClusterView(*view), 0),
    ),
    Mutant(
        "new topic without a leader has no error",
        Leaders,
        "is_being_created",
        returns(False),
        _FEW,
        with_only((CREATOR,)),
        also=Mutant("no wait for an election", Leaders, "_until_elected", returns_at_once(None), 0),
    ),
)


# -- groups ------------------------------------------------------------------------------------


def _any_generation(check_commit: Any) -> Any:
    return lambda self, who, generation, now_s: check_commit(self, who, self.generation, now_s)


def _in_groups(kinds: tuple[str, ...], *faults: str, breaks: float = 0.0) -> _Shape:
    return with_only((LIBRDKAFKA, JAVA, *kinds), *faults, breaks=breaks)


_STILL_CONNECTED: Final = Mutant(
    "closed connection not noticed", calls, "check_connected", returns(None), 0
)

_OF_GROUPS: Final = (
    Mutant(
        "commit of any generation",
        Group,
        "check_commit",
        _any_generation,
        _MANY,
        _in_groups((MEMBER,) * 3, "transfer"),
        also=Mutant(
            "generation not compared",
            TransactionBuilder,
            "if_value",
            lambda if_value: lambda self, key, value: self,
            0,
        ),
    ),
    Mutant(
        "generation given out before its commit",
        coordinator.LedGroup,
        "committed",
        returns_at_once(None),
        _FEW,
        _in_groups((MEMBER,) * 3, "isolate"),
    ),
    Mutant(
        "commit repeated at the next coordinator",
        coordinator._OneTerm,
        "write",
        lambda write: ClusterTable.write,
        _MANY,
        _in_groups((MEMBER, ASSIGNER), "isolate", "pause_leader"),
        also=_STILL_CONNECTED,
    ),
    Mutant(
        "commit at another node replaces any position",
        Positions,
        "write",
        lambda write: lambda self, commits, begin, *_, **more: write(self, commits, begin, **more),
        _MANY,
        _in_groups((ASSIGNER,), "isolate", "pause_leader", breaks=0.05),
        also=_STILL_CONNECTED,
    ),
    Mutant(
        "commit overtaken at the same coordinator",
        coordinator.LedGroup,
        "in_order",
        lambda in_order: lambda self, sources: nullcontext(),
        _MANY,
        with_only((ACKS_ALL,) * 3 + (ASSIGNER,), "reset", breaks=0.1, fault_interval_s=0.2),
        also=_STILL_CONNECTED,
    ),
    Mutant(
        "shared group gets its table without its positions",
        Arrival,
        "_shared_entries",
        returns_at_once([]),
        _FEW,
        with_only((LIBRDKAFKA, JAVA, MEMBER, ASSIGNER), "transfer", kafka_groups=seeds.MOVED),
    ),
)

KAFKA_MUTANTS: Final = (*_OF_PRODUCERS, *_OF_HOLES, *_OF_BODIES, *_OF_METADATA, *_OF_GROUPS)
