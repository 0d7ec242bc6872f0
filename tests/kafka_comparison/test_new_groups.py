"""The new group protocol (KIP-848) on the wire. Each group has the name of its topic.

The numbers of epochs differ between the systems, so scenarios observe only what they mean. Kafka
may assign in the background, so they wait for each assignment.
"""

from contextlib import asynccontextmanager
from datetime import timedelta

import pytest

from kafka_comparison.differences import Difference
from support.comparison.markers import SCENARIOS
from support.comparison.members import AWAY, LEAVES, ClassicConsumer, Consumer, settle
from support.comparison.requests import OK, code
from support.comparison.system import eventually
from support.comparison.transactions import Transactor, answer
from support.kafka_groups import delete, describe, find
from support.kafka_wire import schema

pytestmark = SCENARIOS

ALL = {0, 1, 2, 3}
INVALID, UNKNOWN, NOT_FOUND = "INVALID_REQUEST", "UNKNOWN_MEMBER_ID", "GROUP_ID_NOT_FOUND"
FENCED, STALE, ILLEGAL = "FENCED_MEMBER_EPOCH", "STALE_MEMBER_EPOCH", "ILLEGAL_GENERATION"
FENCED_INSTANCE, REBALANCING = "FENCED_INSTANCE_ID", "REBALANCE_IN_PROGRESS"
UNRELEASED = "UNRELEASED_INSTANCE_ID"
REJOINS = Difference.FORGOTTEN_MEMBERS_REJOIN.here(UNKNOWN)


@asynccontextmanager
async def prepared(system, topic):
    """Create the topic. Yields a connection to the coordinator."""
    await system.create_topic(topic, len(ALL))
    async with system.wire() as wire:

        async def has_coordinator():
            return code(await find(wire, topic)) == OK

        await eventually("a coordinator", has_coordinator)
        yield wire


async def alone(wire, topic, id="a", instance=None, **fields):
    """Return the first member of a group, when it has all partitions."""
    member = Consumer(wire, topic, id, instance)
    assert await member.join(**fields) == OK
    await settle([member], [len(ALL)])
    return member


async def joining(wire, topic, id="b", instance=None):
    member = Consumer(wire, topic, id, instance)
    assert await member.join() == OK
    return member


async def described(wire, group, version=1):
    request = schema("consumer_group_describe", version).ConsumerGroupDescribeRequest(
        group_ids=(group,), include_authorized_operations=False
    )
    return await answer(wire, request, lambda it: it.groups[0])


async def listed(wire, group, states=(), types=()):
    """The type, the protocol type and the state of a group, or None."""
    request = schema("list_groups", 5).ListGroupsRequest(states_filter=states, types_filter=types)
    groups = (await answer(wire, request)).groups
    found = {it.group_id: (it.group_type, it.protocol_type, it.group_state) for it in groups}
    return found.get(group)


async def test_heartbeats_that_are_refused(single, topic):
    joins = {
        "no group id": ({"group_id": ""}, INVALID),
        "a blank group id": ({"group_id": " "}, INVALID),
        "no member id": ({"member_id": ""}, INVALID),
        "an empty instance id": ({"instance_id": ""}, INVALID),
        "an empty rack": ({"rack_id": ""}, INVALID),
        "no rebalance timeout": ({"rebalance_timeout": timedelta(milliseconds=-1)}, INVALID),
        "null for its partitions": ({"owned": None}, INVALID),
        "no subscription": ({"subscribed_topic_names": None}, INVALID),
        "the epoch -3": ({"member_epoch": -3}, INVALID),
        "the epoch -2, but no instance id": ({"member_epoch": AWAY}, INVALID),
        "an unknown assignor": ({"server_assignor": "own"}, "UNSUPPORTED_ASSIGNOR"),
        "an empty assignor": ({"server_assignor": ""}, "UNSUPPORTED_ASSIGNOR"),
        "an invalid pattern": ({"subscribed_topic_regex": "(a"}, "INVALID_REGULAR_EXPRESSION"),
        "a lookahead": ({"subscribed_topic_regex": "(?=a)a"}, "INVALID_REGULAR_EXPRESSION"),
        "an empty list of topics": ({"subscribed_topic_names": ()}, OK),
        "only an empty pattern": (
            {"subscribed_topic_names": None, "subscribed_topic_regex": ""},
            OK,
        ),
        "an invalid topic name": ({"subscribed_topic_names": ("a b",)}, OK),
    }

    async def scenario(system, seen):
        async with prepared(system, topic) as wire:
            stranger = Consumer(wire, topic, "stranger", epoch=5)
            seen("a heartbeat in an unknown group", await stranger.beat(), NOT_FOUND, REJOINS)
            seen("leaving an unknown group", await stranger.leave(), NOT_FOUND, REJOINS)
            seen("a commit in an unknown group", await stranger.commit(0), NOT_FOUND, REJOINS)
            seen("in version 8", await stranger.commit(0, version=8), ILLEGAL, REJOINS)
            seen("a fetch in an unknown group", await stranger.committed(0), -1)
            await stranger.copy(id="", epoch=-1).commit(0)
            seen("in a group with only offsets", await stranger.beat(), NOT_FOUND, REJOINS)
            for what, (fields, expected) in joins.items():
                member = Consumer(wire, topic, what)
                seen(f"a join with {what}", await member.join(**fields), expected)
            owned = {(await wire.topic_id(topic), 0)}
            seen("a join with partitions", await stranger.join(owned=owned), INVALID)
            seen("a heartbeat of an unknown member", await stranger.beat(), UNKNOWN)
            seen("its leave", await stranger.leave(), UNKNOWN)
            nameless = Consumer(wire, topic, "")
            answers = await nameless.join(version=0), bool(nameless.id), await nameless.beat()
            seen("version 0 gives a member its id", answers, (OK, True, OK))

    await single.compare(scenario)


async def test_members_join_and_leave(single, topic):
    async def scenario(system, seen):
        async with prepared(system, topic) as wire:
            a = await alone(wire, topic)
            first_epoch, everything = a.epoch, a.owned
            seen("the id that it has chosen", a.response.member_id, "a")
            interval_s = a.response.heartbeat_interval.total_seconds()
            seen("the interval", interval_s, 5, Difference.HEARTBEATS_ARE_FREQUENT.here(1))
            answers = await a.send(), a.response.assignment, a.epoch - first_epoch
            seen("a heartbeat without news", answers, (OK, None, 0))
            await a.send_all()
            seen("one with all fields gets the assignment", bool(a.response.assignment), True)

            b = await joining(wire, topic)
            answers = b.epoch > 0, b.response.assignment.topic_partitions
            seen("a second member gets an epoch, and no partition", answers, (True, ()))
            await a.until_told(2)
            for what, owned in (("names no partitions", None), ("still has all", everything)):
                answers = await a.send(owned=owned), await b.beat(), len(a.owned), len(b.owned)
                seen(f"while the first {what}", answers, (OK, OK, 2, 0))
            kept = a.partitions
            await settle([a, b], [2, 2])
            seen("after the release", (a.partitions == kept, a.epoch > first_epoch), (True, True))

            seen("leaving", (await b.copy().leave(), await b.copy().leave()), (OK, UNKNOWN))
            answers = [await b.beat(), await b.commit(0), await b.committed(0)]
            seen("requests after leaving", answers, [UNKNOWN] * 3)
            await settle([a], [4])
            seen("an empty subscription", await a.send(subscribed_topic_names=()), OK)
            await settle([a], [0])
            last = a.copy()
            answers = await a.leave(), a.epoch, a.response.assignment
            seen("the answer to the last leave", answers, (OK, LEAVES, None))
            answers = [await last.beat(), await last.commit(0), await last.committed(0)]
            seen("requests to the empty group", answers, [UNKNOWN] * 3)

    await single.compare(scenario)


async def test_epochs_and_lost_responses(single, topic):
    async def scenario(system, seen):
        async with prepared(system, topic) as wire:
            a = await alone(wire, topic)
            oldest = a.copy()
            seen("a later epoch", await a.copy(epoch=a.epoch + 100).beat(), FENCED)
            seen("the member after that", await a.beat(), OK)

            b = await joining(wire, topic)
            await a.copy().until_told(2)
            seen("a lost revocation", (await a.send_all(), len(a.owned)), (OK, 2))
            await a.copy().beat()
            seen("a lost answer to a release", (await a.send_all(), len(a.owned)), (OK, 2))
            await settle([a, b], [2, 2])
            await b.leave()
            answered = a.copy()
            while len(answered.owned) < len(ALL):
                a = answered.copy()
                assert await answered.beat() == OK
            known = Difference.RETRIES_NEED_NO_PARTITIONS.here(OK)
            seen("the previous epoch without partitions", await a.copy().send(), FENCED, known)
            foreign = {(topic_id, 9) for topic_id, _ in a.owned}
            seen("with a partition of others", await a.copy().send(owned=foreign), FENCED)
            answers = await a.send_all(), a.partitions, a.epoch == answered.epoch
            seen("a lost assignment", answers, (OK, ALL, True))
            seen("an epoch before the previous one", await oldest.send_all(), FENCED)
            seen("it joins again", (await oldest.join(), oldest.partitions), (OK, ALL))

    await single.compare(scenario)


async def test_a_member_that_does_not_release_in_time(single, topic):
    async def scenario(system, seen):
        async with prepared(system, topic) as wire:
            a = await alone(wire, topic, rebalance_timeout=timedelta(seconds=1))
            b = await joining(wire, topic)
            await a.until_told(2)
            await settle([b], [4])
            seen("its requests", [await a.beat(), await a.commit(0)], [UNKNOWN] * 2)

    await single.compare(scenario)


async def test_static_members(single, topic):
    async def scenario(system, seen):
        async with prepared(system, topic) as wire:
            old = await alone(wire, topic, "old", "pod")
            other = await joining(wire, topic)
            await settle([old, other], [2, 2])
            new, owned = Consumer(wire, topic, "new", "pod"), old.owned
            seen("a second process", await new.join(), UNRELEASED)
            seen("its heartbeat", await new.copy(epoch=old.epoch).beat(), FENCED_INSTANCE)
            seen("its leave", await new.copy().leave(AWAY), FENCED_INSTANCE)
            seen("an unknown instance id", await old.copy(instance="x").beat(), UNKNOWN)
            seen("that of another member", await other.copy(instance="pod").beat(), FENCED_INSTANCE)
            known = Difference.STATIC_MEMBERS_REJOIN.here(OK)
            seen("the first joins again", await old.join(), UNRELEASED, known)

            away = old.copy()
            seen("it leaves for a while", (await away.leave(AWAY), away.epoch), (OK, AWAY))
            seen("once more", await away.leave(AWAY), OK)
            seen("its heartbeat meanwhile", await old.copy().beat(), FENCED)
            seen("its commit meanwhile", await old.commit(min(old.partitions)), STALE)
            seen("the other member meanwhile", (await other.beat(), len(other.owned)), (OK, 2))
            seen("the second process returns", (await new.join(), new.owned == owned), (OK, True))
            answers = [await old.beat(), await old.commit(0), await old.committed(0)]
            seen("requests of the first", answers, [FENCED_INSTANCE, UNKNOWN, UNKNOWN])

            seen("it leaves for good", await new.leave(), OK)
            await settle([other], [4])
            third = await joining(wire, topic, "third", "pod")
            tool = ClassicConsumer(wire, topic, ALL, instance="pod")
            seen("a tool removes one", (await tool.leave(), await third.beat()), (OK, UNKNOWN))

    await single.compare(scenario)


async def test_commits_and_fetches_with_epochs(single, topic):
    async def scenario(system, seen):
        async with prepared(system, topic) as wire:
            tool = Consumer(wire, topic, "", epoch=-1)
            await tool.commit(0, 7)
            a = await alone(wire, topic)
            seen("an offset from before the first member", await a.committed(0), 7)
            seen("a commit", (await a.commit(0, 2), await a.committed(0)), (OK, 2))
            seen("in version 8", await a.commit(0, version=8), "UNSUPPORTED_VERSION")
            seen("a commit from outside", await tool.commit(0), UNKNOWN)
            seen("a fetch from outside", await tool.copy(id=None).committed(0), 2)
            seen("one with an empty id", await tool.committed(0), UNKNOWN)
            for what, epoch in (("a later epoch", a.epoch + 100), ("no epoch", -1)):
                wrong = a.copy(epoch=epoch)
                seen(what, [await wrong.commit(0), await wrong.committed(0)], [STALE] * 2)

            earlier, b = a.copy(), await joining(wire, topic)
            await a.until_told(2)
            kept, moved = min(a.partitions), min(ALL - a.partitions)
            seen("before a release", [await each.commit(moved) for each in (earlier, a)], [OK] * 2)
            await settle([a, b], [2, 2])
            seen("an earlier epoch where it has stayed", await earlier.commit(kept), OK)
            seen("where it has released", await earlier.commit(moved), STALE)
            seen("a fetch with it", await earlier.committed(kept), STALE)
            seen("the present epoch in a partition of another", await a.commit(moved), OK)
            await b.leave()
            await settle([a], [4])
            seen("an earlier epoch where it has returned", await earlier.commit(moved), STALE)
            await a.leave()
            seen("a commit from outside in the empty group", await tool.commit(0), OK)

    await single.compare(scenario)


@pytest.mark.parametrize("version", [1, 2])
async def test_transactions_with_epochs(single, topic, version):
    async def scenario(system, seen):
        async with prepared(system, topic) as wire:
            producer = Transactor(wire, topic, topic, version)
            assert await producer.init() == OK

            async def send(member, offset=1):
                return await producer.send_offset(
                    offset, generation=member.epoch, member_id=member.id
                )

            a = await alone(wire, topic)
            seen("a later epoch", await send(a.copy(epoch=a.epoch + 100)), ILLEGAL)
            seen("an unknown member", await send(a.copy(id="x")), UNKNOWN)
            seen("no member", await send(a.copy(id="", epoch=-1)), OK)
            seen("the present epoch", await send(a, 2), OK)
            seen("a stable fetch", await producer.position(stable=True), "UNSTABLE_OFFSET_COMMIT")

            earlier = a.copy()
            await system.create_topic(f"{topic}-more")
            await a.send(subscribed_topic_names=(topic, f"{topic}-more"))
            await a.until_told(5)
            seen("an earlier epoch where it has stayed", await send(earlier, 3), OK)
            await a.send(subscribed_topic_names=())
            await settle([a], [0])
            seen("where it has released", await send(earlier, 4), ILLEGAL)
            await a.leave()
            seen("after it has left", await send(earlier, 5), UNKNOWN)
            answers = await producer.commit(), await producer.position(stable=True)
            seen("the end of the transaction", answers, (OK, 3))

    await single.compare(scenario)


async def test_patterns_and_changing_topics(single, topic):
    async def scenario(system, seen):
        async with prepared(system, topic) as wire:
            pattern = f"{topic}(-[0-9])?"
            a = await alone(wire, topic, subscribed_topic_names=(), subscribed_topic_regex=pattern)
            await system.create_topic(f"{topic}-10", 3)
            await system.create_topic(f"{topic}-1")
            await a.until_told(5)
            matched = {await wire.topic_id(name) for name in (topic, f"{topic}-1")}
            seen("only whole names match", {id for id, _ in a.owned} == matched, True)
            invalid = await a.send(subscribed_topic_regex="[")
            seen("a change to an invalid one", invalid, "INVALID_REGULAR_EXPRESSION")
            seen("the member after that", (await a.beat(), len(a.owned)), (OK, 5))
            await a.send(subscribed_topic_names=(f"{topic}-10", f"{topic}-later"))
            await a.until_told(8)
            await system.delete_topic(f"{topic}-1")
            await a.until_told(7)
            await a.send(subscribed_topic_regex="")
            await a.until_told(3)
            await system.create_topic(f"{topic}-later")
            await a.until_told(4)
            [member] = (await described(wire, topic)).members
            seen("the removed pattern", member.subscribed_topic_regex, "")

    await single.compare(scenario)


async def test_a_group_moves_to_the_new_protocol_and_back(single, topic):
    async def scenario(system, seen):
        async with prepared(system, topic) as wire:
            old = ClassicConsumer(wire, topic, ALL)
            await old.join()
            stranger = Consumer(wire, topic, "stranger", epoch=1)
            seen("a heartbeat in a classic group", await stranger.beat(), NOT_FOUND, REJOINS)
            seen("its description", code(await described(wire, topic)), NOT_FOUND)
            new = await joining(wire, topic)
            seen("the first new member", (new.owned, await old.commit(0)), (frozenset(), OK))
            await settle([old, new], [2, 2])
            seen("the classic member leads", old.leads, False)
            seen("the group", await listed(wire, topic), ("consumer", "consumer", "Stable"))
            members = (await described(wire, topic)).members
            seen("the types of its members", sorted(it.member_type for it in members), [0, 1])
            seen("a classic commit", await old.commit(min(old.partitions)), OK)
            known = Difference.CLASSIC_MEMBERS_COMMIT_THEIR_OWN.here(ILLEGAL)
            seen("in a partition of another", await old.commit(min(new.partitions)), OK, known)
            late = ClassicConsumer(wire, topic, ALL, id=old.id, generation=old.generation + 100)
            answers = [await late.heartbeat(), await late.sync(), await late.commit(0)]
            seen("another generation", answers, [ILLEGAL] * 3)
            posing = ClassicConsumer(wire, topic, ALL, id=new.id, generation=new.epoch)
            answers = [await posing.heartbeat(), await posing.sync()]
            seen("classic requests of a new member", answers, [UNKNOWN] * 2)
            for what, other in (("assignor", {"protocol": "range"}), ("type", {"kind": "connect"})):
                refused = await ClassicConsumer(wire, topic, ALL, **other).join()
                seen(f"a join with another {what}", refused, "INCONSISTENT_GROUP_PROTOCOL")

            await new.leave()
            seen("a commit on the way back", await old.commit(min(old.partitions)), OK)
            seen("a heartbeat", await old.heartbeat(), REBALANCING)
            seen("the join", (await old.join(), old.leads, old.partitions), (OK, True, ALL))
            seen("the group after it", await listed(wire, topic), ("classic", "consumer", "Stable"))

    await single.compare(scenario)


async def test_a_static_member_changes_its_protocol(single, topic):
    async def scenario(system, seen):
        async with prepared(system, topic) as wire:
            old = ClassicConsumer(wire, topic, ALL, instance="pod")
            await old.join()
            new = await joining(wire, topic, "new", "pod")
            seen("its successor of the new protocol", new.partitions, ALL)
            seen("the classic process", await old.heartbeat(), FENCED_INSTANCE)
            other = await joining(wire, topic)
            await settle([new, other], [2, 2])
            await new.copy().leave(AWAY)
            back = ClassicConsumer(wire, topic, ALL, instance="pod")
            answers = await back.join(), back.partitions == new.partitions
            seen("its classic successor", answers, (OK, True))
            seen("the process of the new protocol", await new.beat(), FENCED_INSTANCE)
            seen("the other member", (await other.beat(), len(other.owned)), (OK, 2))
            last = ClassicConsumer(wire, topic, ALL, instance="pod")
            answers = await last.join(), await back.heartbeat()
            seen("a classic one replaces a classic one", answers, (OK, FENCED_INSTANCE))

    await single.compare(scenario)


async def test_classic_groups_that_cannot_change(single, topic):
    async def scenario(system, seen):
        async with prepared(system, topic) as wire:
            for what, options in (("data", {"user_data": b"tasks"}), ("type", {"kind": "connect"})):
                old = ClassicConsumer(wire, topic, ALL, **options)
                await old.join()
                new = Consumer(wire, topic, "new")
                answers = await new.join(), await old.heartbeat()
                seen(f"members with their own {what}", answers, (NOT_FOUND, OK))
                await old.leave()
                seen(f"after those with their own {what}", await new.join(), OK)
                await new.leave()
            old = ClassicConsumer(wire, topic, ALL, protocol="cooperative-sticky", user_data=b"own")
            await old.join()
            known = Difference.STICKY_MEMBERS_UPGRADE.here(OK)
            seen("with the data that librdkafka sends", await new.join(), NOT_FOUND, known)

    await single.compare(scenario)


async def test_tools_describe_list_and_delete_a_group(single, topic):
    def partitions(assignment):
        return {n for it in assignment.topic_partitions for n in it.partitions}

    async def scenario(system, seen):
        async with prepared(system, topic) as wire:
            seen("an unknown group", code(await described(wire, topic)), NOT_FOUND)
            seen("no group id", code(await described(wire, "")), "INVALID_GROUP_ID")
            a = await alone(wire, topic, "a", "pod", rack_id="r")
            group = await described(wire, topic)
            [it] = group.members
            seen("the group", (group.group_state, group.assignor_name), ("Stable", "uniform"))
            epochs = {group.group_epoch, group.assignment_epoch, it.member_epoch}
            seen("its epochs are that of the member", epochs == {a.epoch}, True)
            names = it.member_id, it.instance_id, it.rack_id, it.client_id, it.client_host
            seen("the member", names, ("a", "pod", "r", "test", "/127.0.0.1"))
            subscription = it.subscribed_topic_names, it.subscribed_topic_regex
            seen("its subscription", subscription, ((topic,), ""))
            seen(
                "its partitions",
                [*map(partitions, (it.assignment, it.target_assignment))],
                [ALL] * 2,
            )
            [named] = it.assignment.topic_partitions
            is_named = (named.topic_name, named.topic_id) == (topic, await wire.topic_id(topic))
            seen("they have the name and the id of the topic", is_named, True)
            seen("DescribeGroups", (await describe(wire, topic)).group_state, "Dead")
            stable = "consumer", "consumer", "Stable"
            seen("listed", await listed(wire, topic, ("stable",), ("Consumer",)), stable)
            seen("listed as classic", await listed(wire, topic, types=("classic",)), None)
            seen("deleting it", (await delete(wire, topic)).name, "non_empty_group")

            b = await joining(wire, topic)
            await a.until_told(2)
            group = await described(wire, topic)
            shares = {
                it.member_id: (
                    len(partitions(it.assignment)),
                    len(partitions(it.target_assignment)),
                )
                for it in group.members
            }
            seen("during a move", group.group_state, "Reconciling")
            seen("the partitions and the targets", shares, {"a": (4, 2), "b": (0, 2)})
            await settle([a, b], [2, 2])
            await b.leave()
            await a.leave(AWAY)
            [it] = (await described(wire, topic)).members
            seen("a member that is away", it.member_epoch, AWAY)
            await a.leave()
            group = await described(wire, topic)
            seen("without members", (group.group_state, group.members), ("Empty", ()))
            seen("listed then", await listed(wire, topic), ("consumer", "consumer", "Empty"))
            seen("deleting it then", (await delete(wire, topic)).name, "none")

    await single.compare(scenario)
