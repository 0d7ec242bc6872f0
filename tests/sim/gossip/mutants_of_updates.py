"""Known bugs in updates, broadcasts, versions and the decoding of packets."""

from typing import Final

from quorumlog.discovery.core import members
from quorumlog.discovery.core.broadcast_queue import BroadcastQueue
from quorumlog.discovery.core.gossip_core import GossipCore
from quorumlog.discovery.core.members import MemberTable
from quorumlog.discovery.core.outbox import Outbox
from quorumlog.discovery.core.prober import Prober
from quorumlog.discovery.core.serf_layer import SerfLayer
from quorumlog.discovery.core.updates import UpdateHandler
from quorumlog.discovery.core.versions import Versions
from quorumlog.discovery.rejections import Rejections
from quorumlog.discovery.wire import packet
from quorumlog.discovery.wire.envelope import Envelope
from sim.gossip.finding import found_by
from sim.mutant import Edit, Mutant

UPDATE_MUTANTS: Final = (
    # -- updates
    Mutant(
        "no refutation",
        UpdateHandler,
        "_refute",
        Edit("if incarnation >= me.incarnation:", "if False:"),
        check=found_by(
            "test_gossip_core.test_suspicion_of_this_node_is_refuted_with_higher_incarnation"
        ),
    ),
    Mutant(
        "an outdated suspicion does not repeat the refutation",
        UpdateHandler,
        "_refute",
        Edit("elif not self._outbox.is_broadcasting(self._name):", "elif False:"),
        check=found_by("test_gossip_core.test_outdated_suspicion_of_this_node_repeats_refutation"),
    ),
    Mutant(
        "incarnations are compared with <",
        MemberTable,
        "apply_status",
        Edit("<=", "<"),
        check=found_by("test_merge_rules.test_repeated_updates_change_nothing"),
    ),
    Mutant(
        "alive overrides suspect at the same incarnation",
        MemberTable,
        "apply_alive",
        Edit("update.incarnation > peer.incarnation", "update.incarnation >= peer.incarnation"),
        check=found_by("test_merge_rules.test_member_has_greatest_incarnation_and_status"),
    ),
    Mutant(
        "states are compared without incarnations",
        MemberTable,
        "apply_status",
        Edit("(incarnation, status) <= (peer.incarnation, peer.status)", "status <= peer.status"),
        check=found_by("test_merge_rules.test_member_has_greatest_incarnation_and_status"),
    ),
    Mutant(
        "failed members are alive in a push/pull",
        MemberTable,
        "records",
        Edit("peer.status)", "Status.ALIVE)"),
        check=found_by("test_dissemination.test_local_state_contains_status_of_each_member"),
    ),
    Mutant(
        "failed members of a push/pull are declared left",
        UpdateHandler,
        "merge_record",
        Edit("case Status.LEFT:", "case Status.LEFT | Status.DEAD:"),
        check=found_by("test_dissemination.test_dead_member_in_push_pull_becomes_suspect"),
    ),
    Mutant(
        "the name of a running member can be taken",
        members,
        "_refusal",
        Edit("if peer.running:", "if False:"),
        check=found_by("test_merge_rules.test_other_node_with_name_of_running_member_conflicts"),
    ),
    Mutant(
        "name conflicts are not reported",
        UpdateHandler,
        "handle_alive",
        Edit("self._report_conflict(update.name, update.address)", "pass"),
        check=found_by(
            "test_cluster_in_virtual_time.test_second_running_node_with_same_name_gets_conflict"
        ),
    ),
    Mutant(
        "no limit of members",
        MemberTable,
        "_add",
        Edit("if len(self._order) >= self._max_members:", "if False:"),
        check=found_by("test_merge_rules.test_full_table_ignores_new_member_and_updates_known_one"),
    ),
    Mutant(
        "failed members are never reaped",
        GossipCore,
        "_start_push_pulls",
        Edit("self._table.reap(at - self._config.forget_after_s)", "pass"),
        check=found_by("test_cluster_in_virtual_time.test_failed_member_is_reaped_after_timeout"),
    ),
    Mutant(
        "the intent to leave is ignored",
        UpdateHandler,
        "handle_dead",
        Edit("or self._intents.is_leaving(update.name)", ""),
        check=found_by(
            "test_faults_in_virtual_time.test_member_that_crashes_after_leave_intent_has_left"
        ),
    ),
    # -- broadcasts
    Mutant(
        "no transmit limit of broadcasts",
        BroadcastQueue,
        "get_broadcasts",
        Edit("transmits + 1 >= transmit_limit", "False"),
        check=found_by("test_broadcast_queue.test_broadcast_is_dropped_after_transmit_limit"),
    ),
    Mutant(
        "a broadcast is sent once",
        BroadcastQueue,
        "get_broadcasts",
        Edit("transmits + 1 >= transmit_limit", "True"),
        check=found_by("test_broadcast_queue.test_broadcast_is_dropped_after_transmit_limit"),
    ),
    Mutant(
        "pings carry no broadcasts",
        Outbox,
        "send",
        Edit("MAX_PARTS - len(parts)", "0"),
        check=found_by("test_gossip_core.test_outdated_suspicion_of_this_node_repeats_refutation"),
    ),
    Mutant(
        "no broadcasts to members that failed recently",
        GossipCore,
        "_gossip",
        Edit("(peer.running or recent)", "peer.running"),
        check=found_by(
            "test_dissemination.test_broadcasts_go_to_recently_failed_but_not_to_left_members"
        ),
    ),
    Mutant(
        "broadcasts to members that failed long ago",
        GossipCore,
        "_gossip",
        Edit("and peer.changed_at > horizon", ""),
        check=found_by(
            "test_dissemination.test_broadcasts_go_to_recently_failed_but_not_to_left_members"
        ),
    ),
    Mutant(
        "no push/pulls",
        GossipCore,
        "_start_push_pulls",
        Edit("self._push_pull_with_one(Status.ALIVE)", "pass"),
        check=found_by(
            "test_faults_in_virtual_time.test_update_lost_in_all_broadcasts_arrives_by_push_pull"
        ),
    ),
    Mutant(
        "no push/pull with failed members",
        GossipCore,
        "_start_push_pulls",
        Edit("self._push_pull_with_one(Status.DEAD)", "pass"),
        check=found_by(
            "test_bounds_in_virtual_time.test_healed_partition_merges_within_reconnect_interval"
        ),
    ),
    Mutant(
        "the push/pull interval does not grow",
        GossipCore,
        "_push_pull_interval_s",
        Edit("if members <= _PUSH_PULL_SCALE:", "if True:"),
        check=found_by("test_dissemination.test_push_pull_interval_grows_with_cluster_size"),
    ),
    Mutant(
        "no limit of the relay factor",
        SerfLayer,
        "_respond",
        Edit("min(query.relay_factor, _MAX_RELAY_FACTOR)", "query.relay_factor"),
        check=found_by("test_dissemination.test_relay_factor_is_limited_to_five"),
    ),
    # -- versions
    Mutant(
        "versions are not compared",
        Versions,
        "is_compatible",
        Edit("all(_are_compatible(versions, other) for other in (versions, *others))", "True"),
        check=found_by(
            "test_protocol_versions.TestCompatibility.test_incompatible_member_in_packet_is_ignored_alone"
        ),
    ),
    Mutant(
        "all members get checksums",
        Outbox,
        "_emit_packet",
        Edit("self._table.accepts_checksums(address)", "True"),
        check=found_by(
            "test_protocol_versions.TestSentMessages.test_only_members_that_accept_checksums_get_them"
        ),
    ),
    Mutant(
        "all members are asked for nacks",
        Prober,
        "_probe_indirectly",
        Edit("understood_version(relay.last_alive) >= NACK_VERSION", "True"),
        check=found_by(
            "test_protocol_versions.TestSentMessages.test_only_relays_that_support_nacks_are_asked_for_them"
        ),
    ),
    Mutant(
        "all members get pings over TCP",
        Prober,
        "_probe_indirectly",
        Edit("understood_version(target.last_alive) >= STREAM_PING_VERSION", "True"),
        check=found_by(
            "test_protocol_versions.TestSentMessages.test_only_members_that_answer_tcp_pings_get_them"
        ),
    ),
    # -- decoding
    Mutant(
        "checksums are not compared",
        packet,
        "decode_packet",
        Edit("zlib.crc32(body) != expected", "False"),
        check=found_by("test_wire.test_malformed_packet_raises_protocol_error"),
    ),
    Mutant(
        "no limit of nesting",
        packet,
        "_decode",
        Edit("if kind in _WRAPPED:", "if False:"),
        check=found_by("test_rejections.test_too_deeply_nested_packet_raises_protocol_error"),
    ),
    Mutant(
        "any number of pings in one packet",
        packet,
        "decode_packet",
        Edit("> MAX_PINGS", "> 1000"),
        check=found_by("test_rejections.test_packet_with_several_pings_is_rejected"),
    ),
    Mutant(
        "broadcasts to unknown addresses",
        Outbox,
        "send",
        Edit("if self._table.has_address(address):", "if True:"),
        check=found_by("test_rejections.test_answer_to_unknown_address_has_no_broadcasts"),
    ),
    Mutant(
        "labels are not compared",
        Envelope,
        "open_packet",
        Edit("or data[:size] != self.prefix", ""),
        check=found_by(
            "test_envelope.test_packets_and_streams_with_other_key_or_label_raise_foreign_peer"
        ),
    ),
    Mutant(
        "plain packets are accepted with keys",
        Envelope,
        "open_packet",
        Edit("if self.requires_encryption:", "if False:"),
        check=found_by(
            "test_envelope.test_packets_and_streams_with_other_key_or_label_raise_foreign_peer"
        ),
    ),
    Mutant(
        "nonces are not remembered",
        Envelope,
        "remember_nonce",
        Edit("if nonce in self._nonces:", "if False:"),
        check=found_by("test_envelope.test_repeated_packet_is_rejected"),
    ),
    Mutant(
        "no limit of logged rejections",
        Rejections,
        "count",
        Edit("if self._limit.allows(now):", "if True:"),
        check=found_by("test_rejections.test_all_rejections_are_counted_and_few_logged"),
    ),
)
