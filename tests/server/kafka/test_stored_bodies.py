"""Batches that keep Kafka's body, and the setting ``compression``, in virtual time."""

import asyncio
import sys
from contextlib import aclosing, asynccontextmanager, closing
from dataclasses import replace

import pytest

from quorumlog.api.log_service import LogService
from quorumlog.backups.cluster.restoring import topic as restoring
from quorumlog.errors import (
    CodecUnavailable,
    ConditionFailed,
    InvalidBatch,
    Overloaded,
    ProtocolError,
)
from quorumlog.log.config import LogConfig
from quorumlog.log.format import compression as codecs
from quorumlog.log.format.batch import (
    CODEC_KAFKA,
    CODEC_NONE,
    CODEC_PACKED,
    CODEC_ZSTD,
    Draft,
    Kind,
    iterate_batches,
    join_batches,
)
from quorumlog.log.format.compression import compress, method_of, readable_methods
from quorumlog.log.format.kafka import compression as kafka_compression
from quorumlog.log.format.libraries import GZIP, LZ4, NAMES, ZSTD
from quorumlog.log.format.records import decode_records, encode_body
from quorumlog.log.key_index.paging import KeyRead
from quorumlog.log.log import Log
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.access.callers import LOCAL_CALLER
from quorumlog.server.broker.limits import Limits
from quorumlog.server.broker.translation import NO_METHODS, translated
from quorumlog.server.kafka.batches import incoming
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.metadata.levels import LEVEL_0_4
from quorumlog.server.partition.values import Fetch
from quorumlog.types import ABSENT, RecordData
from server.tiering.test_reads import Tiered
from sim.storage.batches import FixedClock
from support.brokers import Brokers
from support.cluster_backups import at_a_site, restore_node
from support.events import logged
from support.handler_calls import duplex_of
from support.kafka_batches import CODECS, Sent, built, finished, methods_in, records_in
from support.kafka_odd_batches import ODD_FORMS, odd_batch, usual_lz4_batch
from support.kafka_wire import session_of
from support.steps import let_steps_take
from support.virtual_time import simulated

RECORDS = [Sent(b"flight %d " % n * 20, b"%d" % n, (("trace", b"1"),)) for n in range(10)]
VALUES = [each.value for each in RECORDS]


@asynccontextmanager
async def leading(names="a", **config):
    async with Brokers(names) as brokers, session_of(brokers) as wire:
        await brokers.create("t", 1, len(names), leader="a", **config)
        yield brokers, wire


def stored(brokers, node="a"):
    log = brokers.nodes[node].host.replicas[brokers.group("t")].log
    return [each for each in log.batches(log.start_index) if each.header.kind is Kind.RECORDS]


async def fetched(wire, offset=0, **options):
    (result,) = await wire.fetch("t", offset, **options)
    assert result.error_code == Code.NONE
    return bytes(result.records)


def native(is_compressed=False, **fields):
    body = encode_body(RecordData(each.value, each.key) for each in RECORDS)
    if is_compressed:
        body, fields = compress(body), fields | {"codec": CODEC_ZSTD}
    return replace(Draft.of(body, len(RECORDS)), **fields)


def kept(records=RECORDS, compression="lz4"):
    return finished(incoming.draft_of(built(records, compression), Limits(), incoming.AS_SENT))


def values_in(data):
    batches = [each for each in iterate_batches(data) if each.header.kind is Kind.RECORDS]
    return [it.value for each in batches for it in decode_records(each.header, each.body)]


def codecs_in(data):
    return [each.header.codec for each in iterate_batches(data)]


# -- Kafka's clients ---------------------------------------------------------------------------


@simulated
async def test_replicas_store_and_consumers_get_the_bytes_that_were_sent():
    async with leading(names="abc") as (brokers, wire):
        sent = [built(RECORDS, name, (7, 0, 10 * n)) for n, name in enumerate(CODECS)]
        for batch in [*sent, sent[-1]]:
            assert (await wire.produce("t", batch)).error_code == Code.NONE
        await asyncio.sleep(0.1)
        for node in "abc":
            assert [bytes(it.body) for it in stored(brokers, node)] == [it[21:] for it in sent]
        term = stored(brokers)[0].header.term.to_bytes(4)
        assert await fetched(wire, 3) == b"".join(
            (10 * n).to_bytes(8) + batch[8:12] + term + batch[16:] for n, batch in enumerate(sent)
        )


@pytest.mark.parametrize("form", ODD_FORMS)
@simulated
async def test_a_form_that_some_consumers_cannot_read_is_compressed_again(form):
    async with leading() as (brokers, wire):
        sent = odd_batch(RECORDS, form)
        assert (await wire.produce("t", sent)).error_code == Code.NONE
        assert sent[61:] not in bytes(stored(brokers)[0].body)
        data = await fetched(wire)
        assert (list(records_in(data).values()), methods_in(data)) == (RECORDS, methods_in(sent))


@pytest.mark.parametrize("count", [1, 40], ids=["alone", "in a run"])
@pytest.mark.parametrize("form", ODD_FORMS)
@simulated
async def test_such_a_form_of_an_earlier_release_is_sent_uncompressed(monkeypatch, form, count):
    async with leading() as (_, wire):
        usual = usual_lz4_batch(RECORDS)
        with monkeypatch.context() as patch:
            patch.setattr(kafka_compression, "is_portable", lambda data, method: True)
            for batch in [usual] * count + [odd_batch(RECORDS, form)] + [usual] * count:
                await wire.produce("t", batch)
        data = await fetched(wire)
        assert methods_in(data) == [LZ4] * count + [0] + [LZ4] * count
        assert list(records_in(data).values()) == RECORDS * (2 * count + 1)


@simulated
async def test_a_node_without_the_library_says_so_once_for_many_batches(monkeypatch):
    async with leading() as (_, wire):
        batch = built(RECORDS, "lz4")
        monkeypatch.setitem(sys.modules, "cramjam", None)
        with logged("kafka_codec_unavailable") as warnings:
            for _ in range(3):
                result = await wire.produce("t", batch)
                assert result.error_code == Code.UNSUPPORTED_COMPRESSION_TYPE
        assert "`pip install 'quorumlog[kafka]'` on this node" in warnings.get_nowait()["error"]
        assert warnings.empty()


@simulated
async def test_deleted_records_do_not_come_back_with_their_batch():
    async with leading() as (brokers, wire):
        await wire.produce("t", built(RECORDS, "lz4"))
        await brokers.broker.delete_before("t", 0, 4)
        data = await fetched(wire, 4)
        assert (records_in(data), methods_in(data)) == (dict([*enumerate(RECORDS)][4:]), [LZ4])


@simulated
async def test_zstd_is_sent_only_to_consumers_that_can_read_it():
    async with leading() as (brokers, wire):
        await wire.produce("t", built(RECORDS, "zstd"))
        await brokers.broker.produce("t", 0, native(is_compressed=True))
        new, old = await fetched(wire, version=10), await fetched(wire, version=9)
        assert (methods_in(new), methods_in(old)) == ([ZSTD, ZSTD], [0, 0])
        assert records_in(new) == records_in(old)
        assert [it.value for it in records_in(new).values()] == VALUES * 2
        await brokers.propose(alter_topic={"name": "t", "config": {"compression": "gzip"}})
        assert await fetched(wire) == old


@pytest.mark.parametrize("setting", NAMES)
@simulated
async def test_the_setting_converts_the_batches_of_all_producers(setting):
    async with leading(compression=setting) as (brokers, wire):
        drafts = [native(producer_id=8), native(is_compressed=True, producer_id=9)]
        for _ in range(2):
            for n, name in enumerate(("none", "snappy", "zstd")):
                await wire.produce("t", built(RECORDS, name, (7, 0, 10 * n)))
            for draft in drafts:
                await brokers.broker.produce("t", 0, draft)
        method = NAMES.index(setting)
        assert [method_of(it.header.codec) for it in stored(brokers)] == [method] * 5
        data = await fetched(wire)
        assert methods_in(data) == [method] * 5
        assert [it.value for it in records_in(data).values()] == VALUES * 5
        assert values_in(join_batches(stored(brokers))) == VALUES * 5


@pytest.mark.parametrize(("setting", "method"), [("producer", LZ4), ("gzip", GZIP)])
@simulated
async def test_a_topic_with_a_key_index_stays_compressed_and_checks_conditions(setting, method):
    async with leading(key_index=True, compression=setting) as (brokers, wire):
        await wire.produce("t", built(RECORDS, "lz4"))
        assert stored(brokers)[0].header.codec == CODEC_PACKED | method
        with pytest.raises(ConditionFailed):
            await brokers.broker.keyed.find("t", 0).append(native(), {b"3": ABSENT})
        for version in (0, 1):
            ack = await brokers.broker.keyed.find("t", 0).append(native(), {b"3": version})
            assert list(ack.versions) == [version + 1] * 10
        assert len((await brokers.broker.keyed.find("t", 0).read(KeyRead(b"3", 0))).records) == 3
        assert methods_in(await fetched(wire))[0] == method


@pytest.mark.parametrize("config", [{"compression": "gzip"}, {"key_index": True}])
@simulated
async def test_a_partition_without_room_refuses_a_batch_before_it_is_compressed(
    config, monkeypatch
):
    replication = replace(Brokers.replication)
    object.__setattr__(replication, "max_pending_bytes", 1)  # below what operators may set
    async with leading(**config) as (brokers, _):
        monkeypatch.setattr(brokers.broker.led("t", 0).replica, "_config", replication)
        draft = native(is_compressed=True)
        # With unknown keys, the next batch would wait for a lookup, and take no room yet.
        await brokers.broker.produce("t", 0, draft)
        first = brokers.broker.produce("t", 0, draft)
        with monkeypatch.context() as patch:
            patch.setattr(codecs, "_from_frame", lambda *_: pytest.fail("it was decompressed"))
            with pytest.raises(Overloaded):
                brokers.broker.produce_for_kafka("t", 0, draft)
        await first
        assert (await brokers.broker.produce("t", 0, draft)).base_offset == 2 * len(RECORDS)


@simulated
async def test_a_fetch_that_its_translation_shortens_counts_only_what_the_client_gets():
    async with leading() as (brokers, wire):
        for _ in range(3):
            await wire.produce("t", built(RECORDS, "lz4"))
        stored_bytes = len(join_batches(stored(brokers)))
        request = pb.FetchRequest(topic="t", start={"offset": 0}, max_bytes=stored_bytes)
        message = await LogService(brokers.broker).Fetch(request, LOCAL_CALLER)
        traffic = brokers.broker.led("t", 0).machine.traffic
        assert message.next_offset == traffic.fetched_records == len(RECORDS)
        assert traffic.fetched_bytes == len(message.batches)


@simulated
async def test_a_node_without_the_library_serves_stored_bytes_and_refuses_the_rest(monkeypatch):
    async with leading(compression="lz4") as (brokers, wire):
        await wire.produce("t", built(RECORDS, "lz4"))
        before, service = await fetched(wire), LogService(brokers.broker)
        methods = readable_methods()
        monkeypatch.setitem(sys.modules, "cramjam", None)
        assert await fetched(wire) == before
        await service.Fetch(pb.FetchRequest(topic="t", methods=methods), LOCAL_CALLER)
        advice = r"pip install 'quorumlog\[kafka\]'"
        with pytest.raises(CodecUnavailable, match=advice):
            await service.Fetch(pb.FetchRequest(topic="t"), LOCAL_CALLER)
        with pytest.raises(CodecUnavailable, match=advice):
            await brokers.broker.produce("t", 0, native())
        request = pb.AlterTopicRequest(name="t", config={"compression": "snappy"})
        with pytest.raises(CodecUnavailable, match=advice):
            await brokers.admin().AlterTopic(request, LOCAL_CALLER)
        assert len(stored(brokers)) == 1


def test_a_native_producer_cannot_send_the_new_codecs():
    with pytest.raises(InvalidBatch, match="unknown codec"):
        Limits().checked(kept())


# -- native readers ----------------------------------------------------------------------------


@simulated
async def test_each_native_client_gets_only_the_methods_that_it_has_named():
    async with leading() as (brokers, wire):
        service, ended = LogService(brokers.broker), asyncio.Event()

        async def fetch(methods):
            request = pb.FetchRequest(topic="t", max_wait_ms=9000, methods=methods)
            return [(await service.Fetch(request, LOCAL_CALLER)).SerializeToString()]

        async def consume(methods):
            request = pb.ConsumeRequest(topic="t", follow=True, methods=methods)
            async for message in service.Consume(request, LOCAL_CALLER):
                yield [message.SerializeToString()]

        async def tail(methods):
            async def requests():
                request = pb.ConsumeRequest(topic="t", follow=True, methods=methods)
                yield pb.TailRequest(id=1, consume=request)
                await ended.wait()

            async with aclosing(service.Tail(duplex_of(requests()), LOCAL_CALLER)) as messages:
                async for message in messages:
                    decoded = pb.TailResponse.FromString(message.SerializeToString())
                    yield [each.response for each in decoded.deliveries]

        def batches_of(responses):
            return b"".join(pb.FetchResponse.FromString(each).batches for each in responses)

        async def three_batches(stream):
            data = b""
            async with aclosing(stream):
                while len(codecs_in(data)) < 3:
                    data += batches_of(await anext(stream))
            return data

        all_methods, only_gzip = readable_methods(), 1 << GZIP
        choices = [all_methods, NO_METHODS, only_gzip, NO_METHODS, all_methods]
        fetches = asyncio.gather(*map(fetch, choices))
        streams = [each(methods) for each in (consume, tail) for methods in choices]
        reading = asyncio.gather(*map(three_batches, streams))
        for name in ("lz4", "gzip", "none"):
            await asyncio.sleep(0.1)
            await wire.produce("t", built(RECORDS, name))
        as_stored = [each.header.codec for each in stored(brokers)]
        expected = {all_methods: as_stored, NO_METHODS: [0] * 3, only_gzip: [0, as_stored[1], 0]}
        for methods, data in zip(choices * 2, await reading, strict=True):
            assert (codecs_in(data), values_in(data)) == (expected[methods], VALUES * 3)
        for methods, responses in zip(choices, await fetches, strict=True):
            assert codecs_in(batches_of(responses)) == expected[methods][:1]


@simulated
async def test_a_selection_has_plain_batches():
    async with leading() as (brokers, wire):
        await wire.produce("t", built(RECORDS, "lz4"))

        async def requests():
            yield pb.ConsumeSelectedRequest(topic="t", offset=0, add=[{"value": b"3"}])
            await asyncio.Event().wait()

        responses = LogService(brokers.broker).ConsumeSelected(requests(), LOCAL_CALLER)
        async with aclosing(responses):
            data = (await anext(responses)).batches
        assert (codecs_in(data), values_in(data)) == ([CODEC_NONE], VALUES)


@simulated
async def test_a_translation_keeps_to_the_size_and_lets_other_tasks_run():
    let_steps_take(1)
    draft = kept([Sent(bytes(100))] * 3000)
    fetch = Fetch(
        join_batches([draft.stamp(n + 1, 1, 3000 * n, 0) for n in range(3)]), 9005, 0, 9005
    )
    translation, turns = asyncio.create_task(translated(fetch, NO_METHODS, 1)), 0
    while not translation.done():
        turns += 1
        await asyncio.sleep(0)
    assert turns > 3
    first = translation.result()
    assert (len(values_in(first.data)), first.next_offset) == (3000, 3000)
    assert (await translated(fetch, NO_METHODS, 3 * len(first.data))).next_offset == 9005


@simulated
async def test_a_translation_does_not_hide_damage():
    batch = kept(compression="none").stamp(1, 1, 0, 0)
    damaged = join_batches([batch]).replace(b"flight 3", b"fright 3")
    result = await translated(Fetch(damaged, 10, 0, 10), NO_METHODS, 1 << 20)
    with pytest.raises(ProtocolError, match="checksum"):
        values_in(result.data)


# -- buckets and backups -----------------------------------------------------------------------


@pytest.mark.long
@simulated
async def test_the_bucket_has_the_compressed_bytes_and_is_searched_by_time():
    async with Tiered() as cluster, session_of(cluster) as wire:
        await cluster.filled(0)
        many = [Sent(b"%d" % (n * 7919**9) * 30, time_ms=n) for n in range(3000)]
        sent = [built(many[at : at + 30], "lz4") for at in range(0, len(many), 30)]
        for batch in sent:
            await wire.produce("t", batch)
        await asyncio.sleep(5)
        assert cluster.replica().log.start_offset > 500
        assert sum(map(len, cluster.bucket.objects.values())) < 1.2 * sum(map(len, sent))
        data = await fetched(wire)
        assert data[16 : len(sent[0])] == sent[0][16:]
        assert (await wire.offset_at("t", 321)).offset == 321
        assert [it.value for it in await cluster.read()] == [it.value for it in many]


@pytest.mark.long
@pytest.mark.parametrize("has_the_level", [True, False])
@at_a_site
async def test_a_restore_keeps_the_bodies_if_the_cluster_may_store_them(
    site, monkeypatch, has_the_level
):
    await site.client.create_topic("t", replicas=3)
    await site.send("t", b"native")
    group = site.cluster.metadata.partition("t", 0).group
    (leader,) = (it for it in site.cluster.nodes.values() if it.host.replicas[group].serving)
    draft = kept()
    await leader.broker.produce("t", 0, draft)
    await site.back_up()
    _, disk = await restore_node(site.archive)
    with closing(Log.open(disk, f"data/groups/{group}", LogConfig(), FixedClock())) as log:
        assert draft.body in [each.body for each in log.batches(log.start_index)]
    monkeypatch.setattr(restoring, "LEVEL_0_4", LEVEL_0_4 if has_the_level else (9, 9))
    await site.restore_topic("t", "copy")
    assert await site.values("copy") == [b"native", *VALUES]
    for log in site.logs("copy"):
        codecs = [each.header.codec for each in log.batches(log.start_index)]
        assert any(codec & CODEC_KAFKA for codec in codecs) == has_the_level


@simulated
async def test_the_form_of_a_batch_follows_a_change_of_its_topic():
    async with leading(key_index=True) as (brokers, wire):
        await wire.produce("t", built(RECORDS, "lz4"))
        assert not stored(brokers)[-1].header.codec & CODEC_KAFKA
        await brokers.delete("t")
        await brokers.create("t", leader="a")
        await wire.produce("t", built(RECORDS, "lz4"))
        assert stored(brokers)[-1].header.codec & CODEC_KAFKA
