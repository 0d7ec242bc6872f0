"""The console while nodes fail."""

import pytest
from playwright.sync_api import expect

from quorumlog import back_up_node, restore_node
from quorumlog.testing import Cluster


@pytest.fixture
def cluster():
    with Cluster(http="auto") as started:
        yield started


def test_the_tail_misses_nothing_when_the_leader_is_killed(console, cluster):
    client = cluster.client()
    client.create_topic("orders")
    leader = cluster.nodes[1]
    client.transfer_leadership("orders", 0, leader.id)
    console.open("topics/orders/tail")
    expect(console.page.get_by_role("status")).to_have_text("live")
    with client.producer("orders") as producer:
        producer.send(b"before")
        console.expect_offsets([0])
        leader.kill()
        producer.send(b"after")
    console.expect_offsets([1, 0])

    console.link("Partitions").click()
    expect(console.rows("Partitions")).to_contain_text("node-2 silent")
    expect(console.rows("Partitions").locator("td").nth(1)).not_to_have_text("node-2")
    console.link("Cluster").click()
    expect(console.figure("Nodes alive")).to_have_text("2 of 3")
    expect(console.figure("Under-replicated")).to_have_text("1")
    expect(console.text("Warning: node-2 is down: it has failed")).to_be_visible()
    leader.restart()
    expect(console.figure("Nodes alive")).to_have_text("3 of 3")
    expect(console.text("node-2 is down")).to_be_hidden()


def test_the_cluster_view_shows_what_nodes_report_and_no_removed_node(console, cluster):
    client = cluster.client()
    client.create_topic("orders", replicas=1)
    with client.producer("orders") as producer:
        producer.send(b"order")
    client.remove_node("node-3")
    console.open("cluster")
    expect(console.rows("Nodes")).to_have_count(2)
    expect(console.rows("Members")).to_have_count(2)
    expect(console.text("node-3")).to_have_count(0)
    with client.queue("orders", group="shipping") as queue:
        queue.get().reject("no such street")
    notice = console.page.locator(".notice", has_text="dead letter")
    expect(notice).to_contain_text("Warning: queue shipping has 1 dead letter of orders")
    expect(notice.locator("code")).to_have_text(
        "quorumlog dead-letters list shipping --topic orders"
    )
    assert console.accessibility_violations() == []
    client.group("shipping").redrive("orders")
    expect(notice).to_have_count(0)


def test_the_cluster_view_tells_of_a_restore(console, cluster, tmp_path):
    console.open("cluster")
    expect(console.figure("Nodes alive")).to_be_visible()
    expect(console.text("Restored")).to_have_count(0)
    cluster_id = back_up_node(cluster.nodes[0].data_dir, tmp_path / "backup").cluster_id
    restore_node([tmp_path / "backup"], tmp_path / "new/node-1")
    with Cluster(1, directory=tmp_path / "new", http="auto") as restored:
        console.origin = f"http://{restored.nodes[0].http_address}"
        console.open("cluster")
        expect(console.text("Restored")).to_contain_text(f"from backups of cluster {cluster_id}")
        console.page.goto("about:blank")


def test_the_console_says_that_its_node_is_gone_and_continues_when_it_is_back(console, cluster):
    client, own = cluster.client(), cluster.nodes[0]
    console.open("topics")
    expect(console.text("No topics")).to_be_visible()
    client.create_topic("orders")
    expect(console.link("orders")).to_be_visible()
    own.kill()
    expect(console.alert).to_contain_text("This view shows the last known state")
    console.link("orders").click()
    expect(console.page.get_by_role("heading", name="orders")).to_be_visible()
    expect(console.alert).to_contain_text("does not respond")
    own.restart()
    console.link("Live tail").click()
    state = console.page.get_by_role("status")
    expect(state).to_have_text("live")

    own.kill()
    expect(state).to_have_text("reconnecting")
    with client.producer("orders") as producer:
        producer.send(b"meanwhile")
    own.restart()
    console.expect_offsets([0])
    expect(console.alert).to_be_hidden()


def test_the_cluster_view_explains_a_lost_majority(console, cluster):
    console.open("cluster")
    expect(console.figure("Nodes alive")).to_have_text("3 of 3")
    for node in cluster.nodes[1:]:
        node.kill()
    expect(console.text("The metadata has no leader")).to_be_visible()
    expect(console.figure("Leader")).to_have_text("none")
    assert console.accessibility_violations() == []


def test_a_topic_is_not_available_only_because_this_node_has_no_replica(console, cluster):
    others = cluster.nodes[1:]
    cluster.client().create_topic("pair", assignments=[[node.id for node in others]])
    console.open("topics")
    expect(console.rows("Topics")).to_contain_text("at risk")
    console.link("pair").click()
    notice = console.page.locator(".notice", has_text="two replicas")
    expect(notice.locator("code")).to_have_text("quorumlog topic alter pair --replicas 3")
    others[0].kill()
    console.open("topics")
    expect(console.rows("Topics")).to_contain_text("1 without a leader")
