"""The status has a condition for each alert, which holds for the same series."""

import asyncio
import math
import re
from pathlib import Path

import pytest
import yaml

from quorumlog._base.runtime.metrics import OTHER, Histogram, Samples
from quorumlog._base.runtime.system import SystemClock
from quorumlog._shared.net.peer_calls import PeerCalls
from quorumlog._shared.permissions.tokens import Token
from quorumlog.api.admin import cluster_status, open_transactions
from quorumlog.client.admin import problems as of_cluster
from quorumlog.errors import Unavailable
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.node.metrics import conditions, problems
from quorumlog.server.node.metrics import families as f
from quorumlog.server.node.metrics.conditions import OVER_TIME, NodeFacts, problems_of
from quorumlog.server.node.metrics.expiry import add_tokens
from quorumlog.server.node.metrics.history import History
from quorumlog.server.node.metrics.problems import ProblemWatch
from quorumlog.server.node.metrics.scraper import Scraper
from support.virtual_time import simulated

ROOT = Path(__file__).parents[4]
RULES = {
    rule["alert"].removeprefix("Quorumlog"): rule
    for rule in yaml.safe_load((ROOT / "monitoring/alerts.yml").read_text())["groups"][0]["rules"]
}
# Other loaders would read `0x60` as a number.
RULE_TESTS = yaml.load(
    (ROOT / "tests/server/node/metrics/alerts_test.yml").read_text(), yaml.BaseLoader
)
CASES = [
    (check["alertname"].removeprefix("Quorumlog"), case["input_series"], check)
    for case in RULE_TESTS["tests"]
    for check in case["alert_rule_test"]
]
FAMILIES = {family.name: family for family in f.CATALOG}
HOUR_S, DAY_S = 3600, 86_400


def test_each_alert_has_a_problem_of_the_same_name_and_severity():
    severities = {
        name: severity
        for name, (severity, _) in (*conditions.CONDITIONS.items(), *of_cluster.CONDITIONS.items())
    }
    del severities["ProblemsUnknown"]
    severities[cluster_status.TWO_REPLICAS] = "warning"
    severities[cluster_status.REPLICAS_LOADING] = "warning"
    severities[cluster_status.BATCHES_DAMAGED] = "critical"
    severities[open_transactions.PROBLEM] = open_transactions.SEVERITY
    assert RULES[open_transactions.PROBLEM]["expr"].endswith(f" > {open_transactions.MAX_OPEN_S}")
    assert severities == {name: rule["labels"]["severity"] for name, rule in RULES.items()}
    assert "|".join(conditions.SERVER_ERRORS) in RULES["RequestsFail"]["expr"]
    manual = (ROOT / "docs/operations/monitoring.md").read_text()
    assert [name for name in RULES if f"`{name}`" not in manual] == []


def values_of(text):
    """Expand the notation of promtool, such as ``0x5 1+2x3``."""
    values = []
    for part in text.split():
        first, step, count = re.fullmatch(r"(-?\d+)([+-]\d+)?(?:x(\d+))?", part).groups("0")
        values += [int(first) + int(step) * number for number in range(int(count) + 1)]
    return values


def samples_at(minute, input_series):
    samples = Samples()
    for each in input_series:
        name = each["series"].partition("{")[0]
        labels = dict(re.findall(r'(\w+)="(.*?)"', each["series"]))
        if labels["instance"] == "a":
            family = FAMILIES[name.removesuffix("_bucket")]
            keys = (*family.labels, *labels.keys() & {"le"})
            samples.set(family, values_of(each["values"])[minute], *map(labels.get, keys))
    return samples


@pytest.mark.parametrize(
    ("name", "input_series", "check"),
    [each for each in CASES if each[0] in conditions.CONDITIONS],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_a_node_finds_a_problem_in_the_series_for_which_its_alert_fires(name, input_series, check):
    minutes, first = int(check["eval_time"].removesuffix("m")), samples_at(0, input_series)
    started_s = first.get(f.START_TIME, {}).get((), -60)
    history = History(OVER_TIME, started_s)
    history.add(first, started_s + 30)
    for minute in range(1, minutes + 1):
        history.add(samples_at(minute, input_series), 60 * minute)
    found = {each.name for each in problems_of(NodeFacts("id", "a", history, 60 * minutes))}
    assert found == ({name} if check["exp_alerts"] else set())


def found_in(*readings):
    """``readings`` are a minute apart."""
    history = History(OVER_TIME, 0)
    for minute, samples in enumerate(readings, 1):
        history.add(Samples(samples), 60 * minute)
    return problems_of(NodeFacts("id", "a", history, 0))


@pytest.mark.parametrize(
    ("name", "family", "labels", "minutes"),
    [
        ("Corruption", f.CORRUPTIONS, (), 60),
        ("CleaningFails", f.CLEANING_FAILURES, (), 10),
        ("MetricsIncomplete", f.SCRAPE_FAILURES, ("files",), 10),
        ("FrequentElections", f.LEADER_CHANGES, ("metadata",), 15),
        ("RequestsFail", f.REQUEST_ERRORS, ("method", "OVERLOADED"), 5),
    ],
)
def test_a_problem_of_a_counter_ends_after_its_time(name, family, labels, minutes):
    before, after = [{family: {labels: 0}}] * 100, {family: {labels: 31}}
    assert [each.name for each in found_in(*before, *[after] * minutes)] == [name]
    assert found_in(*before, *[after] * (minutes + 1)) == []


def test_the_advice_for_a_full_disk_names_quarantined_files():
    (plain,) = found_in({f.DISK_FULL: {(): 1}})
    assert "uarantined" not in plain.action
    sizes = {("kept",): 3 * 2**20, ("waiting",): 5 * 2**20}
    (problem,) = found_in({f.DISK_FULL: {(): 1}, f.QUARANTINED_BYTES: sizes})
    assert "Quarantined files take 3.0 MiB" in problem.action
    assert "deletes 5.0 MiB of quarantined files" in problem.action


def test_a_disk_is_slow_only_if_it_stays_slow():
    def flushes(slow):
        histogram = Histogram()
        for _ in range(slow):
            histogram.observe(0.3)
        return {f.FLUSH_DURATION: {(): histogram}}

    assert found_in(*map(flushes, [0] * 20 + [1, 2, 3])) == []
    (problem,) = found_in(*map(flushes, range(10)))
    assert problem.message.startswith("100% of the flushes on a took longer than 250 ms")


def test_a_node_names_the_worst_groups_and_says_that_there_are_more():
    lags = {(f"g{number}", "t"): 1000.0 + number for number in range(200)}
    *named, more = found_in({f.LAG_SECONDS: lags})
    assert [each.group for each in named] == ["g199", "g198", "g197", "g196", "g195"]
    assert (more.name, more.message) == ("GroupLags", "a has found more problems of this kind")
    (unnamed,) = found_in({f.DEAD_LETTERS: {(OTHER, OTHER): 3}})
    assert (unnamed.group, unnamed.node) == ("", "id")
    assert "metrics_max_names" in unnamed.action


@pytest.mark.parametrize(
    ("tokens", "expiring"),
    [
        pytest.param([("a", -75 * DAY_S, 15 * DAY_S)], 0, id="15 of 90 days left"),
        pytest.param([("a", -77 * DAY_S, 13 * DAY_S)], 1, id="13 of 90 days left"),
        pytest.param([("a", -103 * DAY_S, -13 * DAY_S)], 1, id="just expired"),
        pytest.param([("a", -105 * DAY_S, -15 * DAY_S)], 0, id="abandoned"),
        pytest.param([("a", -89 * DAY_S, DAY_S), ("a", 0, 90 * DAY_S)], 1, id="not revoked"),
        pytest.param([("a", -HOUR_S, 60), ("a", -60, HOUR_S)], 0, id="short, renewed"),
        pytest.param([("a", -HOUR_S, 60), ("b", -60, HOUR_S)], 1, id="short, not renewed"),
        pytest.param([("a", -2 * HOUR_S, -HOUR_S)], 0, id="short, expired"),
        pytest.param([("a", -900 * DAY_S, math.inf)], 0, id="for ever"),
    ],
)
async def test_the_tokens_that_need_an_operator(tokens, expiring):
    made = [
        Token("name", principal, 1000 * begin_s, None if end_s == math.inf else 1000 * end_s)
        for principal, begin_s, end_s in tokens
    ]
    await add_tokens(samples := Samples(), made, 0)
    assert samples[f.EXPIRING_TOKENS] == {(): expiring}
    if expiring:
        assert samples[f.TOKEN_EXPIRY] == {(): tokens[0][2]}


class NodesThatAreDown(PeerCalls):
    propose = None

    def __init__(self, asked, delay_s=0):
        self._asked, self._delay_s = asked, delay_s

    def address_of(self, node):
        return node

    async def unary(self, address, method, request, timeout_s):
        self._asked.append(address)
        await asyncio.sleep(self._delay_s)
        raise Unavailable("it is down")


def watch_of(part, calls=None, read_node=lambda samples: None):
    return ProblemWatch(
        node_id="id",
        name="a",
        clock=SystemClock(),
        scraper=Scraper({"groups": part}),
        read_node=read_node,
        refusal=str,
        calls=calls,
    )


@simulated
async def test_callers_that_poll_share_the_work_and_take_a_twentieth_of_the_time():
    collections, asked = [], []

    async def part(samples):
        collections.append(await asyncio.sleep(0.5))

    watch = watch_of(part, NodesThatAreDown(asked))
    for _ in range(1000):
        assert await watch.of_nodes(["id", "b"]) == {"id": []}
        await asyncio.sleep(0.1)
    assert 8 <= len(collections) <= 10
    assert 0 < len(asked) <= 110


@simulated
async def test_a_slow_collection_does_not_delay_the_report_and_is_not_taken_for_health():
    async def part(samples):
        await asyncio.sleep(3)
        samples.set(f.DEAD_LETTERS, 1, "q", "t")

    watch = watch_of(part, read_node=lambda samples: samples.set(f.DISK_FULL, 1))
    async with asyncio.timeout(problems.WAIT_S + 0.1):
        assert [each.name for each in await watch.here()] == ["DiskFull", "ProblemsUnknown"]
    await asyncio.sleep(3)
    assert [each.name for each in await watch.here()] == ["DiskFull", "DeadLetters"]


@simulated
async def test_a_node_keeps_its_history_without_scrapes_and_callers():
    loop = asyncio.get_running_loop()
    full_s = loop.time() + 2 * HOUR_S

    async def part(samples):
        samples.set(f.DISK_SIZE, 100_000)
        samples.set(f.DISK_FREE, full_s - loop.time())

    watch = watch_of(part)
    running = asyncio.create_task(watch.run())
    await asyncio.sleep(60)
    assert await watch.here() == []
    await asyncio.sleep(20 * 60)
    (problem,) = await watch.here()
    assert problem.message == "the disk of a has 6% free space, and will be full within six hours"
    running.cancel()


@simulated
async def test_a_failure_of_the_watch_is_a_problem_and_a_stop_sends_callers_elsewhere():
    watch = watch_of(lambda *_: asyncio.sleep(0), NodesThatAreDown([], 1), lambda _: 1 / 0)
    assert [each.message for each in await watch.here()] == ["a cannot find its problems"]
    asking = asyncio.create_task(watch.of_nodes(["b"]))
    await asyncio.sleep(0.1)
    await watch.close()
    with pytest.raises(Unavailable, match="a is stopping"):
        await asking


def names_in(b=(), **fields):
    """The problems of a status that node a returns, as pairs of name and node."""
    alive = {"state": "alive", "version": "0.3.0", "standing": "active"}
    nodes = [{"id": "a", **alive}, {"id": "b", **alive, **dict(b)}]
    healthy = {"node_id": "a", "has_majority": True, "reporting_nodes": ["a", "b"]}
    status = of_cluster.status_of(pb.ClusterStatus(nodes=nodes, **healthy | fields))
    return [(each.name, each.node) for each in status.problems]


def test_a_node_that_does_not_report_is_not_healthy_unless_it_was_removed():
    assert names_in() == []
    assert names_in(reporting_nodes=["a"]) == [("NodeDown", "b")]
    assert names_in({"state": "failed"}, reporting_nodes=["a"]) == [("NodeDown", "b")]
    assert names_in({"standing": "removed", "state": "failed"}, reporting_nodes=["a"]) == []
    assert names_in(reporting_nodes=[]) == [("ProblemsUnknown", "a")]
    assert names_in(partitions_unknown=1) == [("ProblemsUnknown", "")]


def test_no_removal_is_advised_while_gossip_misses_a_majority_that_runs():
    def actions(*states):
        nodes = [
            {"id": name, "name": name, "state": state, "role": "voter", "standing": "active"}
            for name, state in zip("abc", states, strict=True)
        ]
        message = pb.ClusterStatus(nodes=nodes, node_id="a", has_majority=True)
        found = of_cluster.status_of(message).problems
        return ["cluster remove" in each.action for each in found if each.name == "NodeDown"]

    assert actions("alive", "", "") == [False, False]
    assert actions("alive", "alive", "") == [True]


def test_a_node_that_reports_may_still_be_unreachable_or_run_twice():
    for reporting in (["a"], ["a", "b"]):
        assert names_in({"unreachable": "b:1"}, reporting_nodes=reporting) == [("NodeDown", "b")]
    assert names_in({"claimed_by": ["b", "copy"]}) == [("ProblemsUnknown", "b")]


def test_critical_problems_come_first_and_none_is_repeated():
    pair = {"name": "ClocksDisagree", "severity": "warning"}
    reported = [pair, pair, {"name": "DiskFull", "severity": "critical", "node": "b"}]
    assert names_in(problems=reported) == [("DiskFull", "b"), ("ClocksDisagree", "")]
    assert names_in({"clock": "disputed"}, problems=[pair]) == [("ClocksDisagree", "b")]
