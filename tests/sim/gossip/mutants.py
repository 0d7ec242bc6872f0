"""Known bugs of gossip protocols, each with the test that must find it."""

from typing import Final

from quorumlog.discovery.core.gossip_core import GossipCore
from quorumlog.discovery.core.prober import Prober
from quorumlog.discovery.core.suspicion import LocalHealth, Suspicion
from quorumlog.discovery.core.updates import UpdateHandler
from sim.gossip.finding import found_by
from sim.gossip.mutants_of_updates import UPDATE_MUTANTS
from sim.mutant import Edit, Mutant

GOSSIP_MUTANTS: Final = (
    # -- probing
    Mutant(
        "no indirect probes",
        Prober,
        "_probe_indirectly",
        Edit("self._config.indirect_checks,", "0,"),
        check=found_by(
            "test_cluster_in_virtual_time.test_member_unreachable_from_one_other_stays_alive_through_indirect_probes"
        ),
    ),
    Mutant(
        "no probes over TCP",
        Prober,
        "_probe_indirectly",
        Edit("if self._config.stream_probes", "if False"),
        check=found_by(
            "test_cluster_in_virtual_time.test_members_without_udp_stay_alive_through_stream_probes"
        ),
    ),
    Mutant(
        "a ping is sent once",
        Prober,
        "_probe_indirectly",
        Edit("self._send_ping(probe)", "pass"),
        check=found_by("test_gossip_core.test_ping_without_ack_is_repeated_with_indirect_pings"),
    ),
    Mutant(
        "a relay pings once",
        Prober,
        "relay_ping",
        Edit("now + _SECOND_PING_SHARE * timeout_s", "None"),
        check=found_by("test_gossip_core.test_relay_without_ack_pings_twice_and_sends_nack"),
    ),
    Mutant(
        "no limit of relayed pings",
        Prober,
        "relay_ping",
        Edit("if len(self._relayed_pings) >= MAX_RELAYED_PINGS:", "if False:"),
        check=found_by("test_gossip_core.test_relayed_pings_stay_within_limit"),
    ),
    Mutant(
        "relayed pings set no timer",
        Prober,
        "deadline",
        Edit("if not self._relayed_pings:", "if True:"),
        check=found_by(
            "test_dissemination.test_relayed_ping_is_repeated_and_nacked_without_other_timers"
        ),
    ),
    Mutant(
        "relayed pings never expire",
        Prober,
        "_tick_relayed_pings",
        Edit("if now >= relay.expires_at:", "if False:"),
        check=found_by(
            "test_dissemination.test_relayed_ping_is_repeated_and_nacked_without_other_timers"
        ),
    ),
    Mutant(
        "an ack starts the next probe at once",
        Prober,
        "_finish",
        Edit("self._next_at = next_at", "pass"),
        check=found_by("test_dissemination.test_early_ack_does_not_start_next_probe_early"),
    ),
    Mutant(
        "any ack answers a probe",
        Prober,
        "receive_ack",
        Edit("sequence == probe.sequence", "True"),
        check=found_by("test_local_health.test_ack_with_other_sequence_number_does_not_end_probe"),
    ),
    Mutant(
        "all rounds have the same order",
        Prober,
        "_next_target",
        Edit("shuffle(self._round, self._rng)", "pass"),
        check=found_by(
            "test_bounds_in_virtual_time.test_each_round_probes_every_member_once_in_new_order"
        ),
    ),
    Mutant(
        "the last of a round is not probed",
        Prober,
        "_next_target",
        Edit("while self._round:", "while len(self._round) > 1:"),
        check=found_by(
            "test_bounds_in_virtual_time.test_each_round_probes_every_member_once_in_new_order"
        ),
    ),
    Mutant(
        "suspects are not probed",
        Prober,
        "_next_target",
        Edit("and peer.running and", "and peer.status is Status.ALIVE and"),
        check=found_by("test_gossip_core.test_ping_to_suspect_carries_suspicion"),
    ),
    Mutant(
        "pings to suspects carry no suspicion (buddy system)",
        Prober,
        "_send_ping",
        Edit("if peer.status is Status.SUSPECT:", "if False:"),
        check=found_by(
            "test_bounds_in_virtual_time.test_ping_to_suspect_carries_suspicion_after_last_broadcast"
        ),
    ),
    Mutant(
        "all pings carry a suspicion",
        Prober,
        "_send_ping",
        Edit("if peer.status is Status.SUSPECT:", "if True:"),
        check=found_by("test_dissemination.test_ping_to_alive_member_carries_no_suspicion"),
    ),
    # -- local health
    Mutant(
        "no nacks are requested",
        Prober,
        "_probe_indirectly",
        Edit("wants_nack =", "wants_nack = False and"),
        check=found_by(
            "test_local_health.test_each_missing_nack_of_failed_probe_raises_health_score"
        ),
    ),
    Mutant(
        "nacks are not counted",
        Prober,
        "receive_nack",
        Edit("probe.nacks_missing -= 1", "pass"),
        check=found_by(
            "test_local_health.test_each_missing_nack_of_failed_probe_raises_health_score"
        ),
    ),
    Mutant(
        "nacks are sent at the end of the timeout",
        Prober,
        "relay_ping",
        Edit("_NACK_SHARE * timeout_s", "timeout_s"),
        check=found_by("test_gossip_core.test_relay_without_ack_pings_twice_and_sends_nack"),
    ),
    Mutant(
        "missing nacks do not change the health score",
        Prober,
        "_fail",
        Edit("else probe.nacks_missing", "else 0"),
        check=found_by(
            "test_local_health.test_each_missing_nack_of_failed_probe_raises_health_score"
        ),
    ),
    Mutant(
        "an ack does not change the health score",
        Prober,
        "receive_ack",
        Edit("self._health.apply_delta(-1)", "pass"),
        check=found_by("test_local_health.test_ack_lowers_health_score_by_one"),
    ),
    Mutant(
        "the health score does not scale the probe timeout",
        Prober,
        "_start",
        Edit(
            "self._health.scale_timeout(self._config.probe_timeout_s)",
            "self._config.probe_timeout_s",
        ),
        check=found_by("test_local_health.test_health_score_multiplies_probe_timeouts"),
    ),
    Mutant(
        "the health score does not scale the probe interval",
        Prober,
        "_start",
        Edit(
            "self._health.scale_timeout(self._config.probe_interval_s)",
            "self._config.probe_interval_s",
        ),
        check=found_by("test_local_health.test_health_score_multiplies_probe_timeouts"),
    ),
    Mutant(
        "a refutation does not change the health score",
        UpdateHandler,
        "_refute",
        Edit("self._health.apply_delta(1)", "pass"),
        check=found_by(
            "test_gossip_core.test_suspicion_of_this_node_is_refuted_with_higher_incarnation"
        ),
    ),
    Mutant(
        "a pause does not change the health score",
        GossipCore,
        "_advance",
        Edit("self._health.apply_delta(1)", "pass"),
        check=found_by("test_local_health.test_long_pause_of_process_raises_health_score"),
    ),
    Mutant(
        "time does not stop during a pause",
        GossipCore,
        "_advance",
        Edit("if at > due + self._config.probe_interval_s:", "if False:"),
        check=found_by("test_gossip_core.test_ack_that_waited_during_pause_ends_probe"),
    ),
    Mutant(
        "no limit of the health score",
        LocalHealth,
        "apply_delta",
        Edit("min(self._max, max(0, self._score + delta))", "max(0, self._score + delta)"),
        check=found_by("test_suspicion.test_health_score_stays_within_limits"),
    ),
    # -- suspicion
    Mutant(
        "no minimum timeout of a suspicion",
        Suspicion,
        "_timeout_s",
        Edit(
            "max(self._min_s, self._max_s - share * (self._max_s - self._min_s))",
            "self._max_s * (1 - share)",
        ),
        check=found_by(
            "test_bounds_in_virtual_time.test_killed_member_is_detected_and_broadcast_within_bounds"
        ),
    ),
    Mutant(
        "suspicions do not depend on the cluster size",
        Suspicion,
        "__init__",
        Edit("math.log10(max(1, members))", "1.0"),
        check=found_by(
            "test_bounds_in_virtual_time.test_killed_member_is_detected_and_broadcast_within_bounds"
        ),
    ),
    Mutant(
        "suspicions set no timer",
        UpdateHandler,
        "deadline",
        Edit("if not self._suspicions:", "if True:"),
        check=found_by("test_local_health.test_suspicion_times_out_without_other_timers"),
    ),
    Mutant(
        "repeated confirmations count",
        Suspicion,
        "confirm",
        Edit("or accuser in self._accusers", ""),
        check=found_by("test_suspicion.test_confirmations_shorten_suspicion_to_minimum"),
    ),
    Mutant(
        "the health score never extends a suspicion",
        Suspicion,
        "extend",
        Edit("if not self._can_extend:", "if True:"),
        check=found_by(
            "test_suspicion.test_higher_health_score_extends_suspicion_in_cluster_of_three"
        ),
    ),
    Mutant(
        "an outdated suspicion confirms",
        UpdateHandler,
        "handle_suspect",
        Edit("or update.incarnation < peer.incarnation", ""),
        check=found_by("test_local_health.test_only_suspicions_of_present_incarnation_confirm"),
    ),
    Mutant(
        "confirmations are not broadcast",
        UpdateHandler,
        "handle_suspect",
        Edit(
            "if suspicion.confirm(_accuser(update), now):",
            "if suspicion.confirm(_accuser(update), now) and False:",
        ),
        check=found_by(
            "test_bounds_in_virtual_time.test_suspicion_confirmed_by_all_has_minimum_timeout"
        ),
    ),
    Mutant(
        "a suspicion from a push/pull confirms",
        UpdateHandler,
        "merge_record",
        Edit(
            "Suspect(update.name, update.incarnation, update.name)",
            "Suspect(update.name, update.incarnation, self._name)",
        ),
        check=found_by(
            "test_slow_members_in_virtual_time.test_suspicions_of_slow_member_are_not_confirmed_by_push_pull"
        ),
    ),
    Mutant(
        "a refuted suspicion times out",
        UpdateHandler,
        "handle_alive",
        Edit("self._suspicions.pop(update.name, None)", "pass"),
        check=found_by("test_cluster_in_virtual_time.test_suspect_refutes_after_partition"),
    ),
    *UPDATE_MUTANTS,
)
