"""Histograms, names and the text format, as the parser of prometheus_client reads them."""

import re

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from quorumlog._base.runtime.metrics import OTHER, Family, Histogram, NameLimit, exposition
from quorumlog.client import metrics as client
from quorumlog.server.node.metrics import families as node
from support.scrapes import Scrape

FAMILIES = [*node.CATALOG, *client.CATALOG]


@settings(max_examples=50)
@given(st.text('"\\\n{},= #né'))
@example('a"} 1\nquorumlog_node_ready{b="')
def test_any_label_value_is_read_back(name):
    text = "".join(exposition(Family("m", "gauge", "Help.", ("name",)), [((name,), True)]))
    assert len(text.split("\n")) == 4
    assert [(each.labels, each.value) for each in Scrape(text).samples] == [({"name": name}, 1)]


def test_a_bucket_counts_the_durations_up_to_its_bound():
    histogram = Histogram()
    for duration_s in (0.0, 0.001, 0.0011, 99.0):
        histogram.observe(duration_s)
    found = Scrape("".join(exposition(Family("m", "histogram", "Help.", ()), [((), histogram)])))
    buckets = found.by("le", "m_bucket")
    assert [buckets[le] for le in ("0.0001", "0.001", "0.0025", "30.0", "+Inf")] == [1, 2, 3, 3, 4]
    assert (found("m_count"), found("m_sum")) == (4, pytest.approx(99.0021))


def test_a_name_keeps_its_place_until_it_is_gone():
    names = NameLimit(2)
    assert [names.label_of(each) for each in "abca"] == ["a", "b", OTHER, "a"]
    names.keep({"b", "c"})
    assert [names.label_of(each) for each in "cdb"] == ["c", OTHER, "b"]


def test_the_names_follow_the_conventions_of_prometheus():
    assert len({family.name for family in FAMILIES}) == len(FAMILIES)
    for name, kind, text, labels in FAMILIES:
        assert re.fullmatch(r"(quorumlog|process)(_[a-z]+)+", name)
        assert name.endswith("_total") == (kind == "counter"), name
        assert name.endswith("_seconds") or kind != "histogram", name
        assert re.fullmatch(r"[^\\\n|]+\.", text), name
        assert not {"job", "instance", "le", "partition"} & set(labels), name
