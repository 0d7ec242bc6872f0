"""Signing in, and what the console offers to a user with few permissions."""

import pytest
from playwright.sync_api import expect

from quorumlog import Rule
from quorumlog.testing import Cluster
from support.certificates import Issuer, settings_of


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """It requires TLS. The browser has no certificate."""
    certificate = Issuer(tmp_path_factory.mktemp("tls")).node
    with Cluster(1, http="auto", **settings_of(certificate)) as started:
        yield started


@pytest.fixture(scope="module")
def operator_token(cluster):
    permissions = cluster.client().permissions
    token = permissions.create_token("ops")
    permissions.add(*Rule.operator("ops"))
    cluster.client(token=token).permissions.enable()
    return token


@pytest.fixture(scope="module")
def operator(cluster, operator_token):
    client = cluster.client(token=operator_token)
    for topic in ("orders", "salaries"):
        client.create_topic(topic)
        with client.producer(topic) as producer:
            producer.send(b"a record")
    with client.queue("orders", group="shipping") as queue:
        queue.get().reject("broken")
    return client


@pytest.fixture
def sign_in(console, operator):
    def sign_in(name, view, *needs):
        token = operator.permissions.create_token(name)
        operator.permissions.add(*(Rule(name, *need.split()) for need in needs))
        console.open(view)
        console.field("Token").fill(token)
        console.button("Sign in").click()
        expect(console.text(f"Signed in as {name}")).to_be_visible()

    return sign_in


@pytest.mark.usefixtures("operator")
def test_signing_in_and_out(console, operator_token):
    page = console.page
    console.open("topics/orders")
    expect(console.field("Token")).to_be_focused()
    expect(console.alert).to_be_hidden()
    page.keyboard.type("wrong\n")
    expect(console.alert).to_contain_text("token")
    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        assert console.accessibility_violations() == []

    page.keyboard.type(f"{operator_token}\n")
    expect(console.rows("Records")).to_contain_text("a record")
    page.reload()
    expect(console.text("Signed in as ops")).to_be_visible()
    assert not any(operator_token in url for url in [page.url, *console.requested])
    assert page.context.cookies() == []
    assert page.evaluate("localStorage.length") == 0

    console.button("Sign out").click()
    expect(console.field("Token")).to_be_visible()
    assert page.evaluate("sessionStorage.length") == 0


def test_only_what_is_permitted_is_offered(console, sign_in):
    sign_in("viewer", "", "describe topic:orders", "describe group:shipping")
    areas = console.page.get_by_role("navigation", name="Console").get_by_role("link")
    expect(areas).to_have_text(["Topics", "Groups", "Event streams", "Tables"])
    expect(console.rows("Topics").get_by_role("link")).to_have_text(["orders"])
    console.link("orders").click()
    tabs = console.page.get_by_role("navigation", name="Views of the topic").get_by_role("link")
    expect(tabs).to_have_text(["Partitions", "Usage", "Settings"])
    expect(console.rows("Partitions")).to_have_count(1)
    console.link("Groups").click()
    expect(console.rows("Groups")).to_contain_text("no permission to read")

    console.open("topics/orders/records")
    expect(console.alert).to_contain_text("viewer")
    expect(console.alert).to_contain_text("topic:orders")


def test_reset_and_redrive_appear_with_the_permission_to_write(console, sign_in, operator):
    sign_in("support", "groups/shipping", "read topic:orders*", "read group:shipping")
    expect(console.rows("Partitions")).to_have_count(1)
    expect(console.button("Reset…")).to_be_hidden()
    console.link("Dead letters").click()
    expect(console.rows("Dead letters")).to_have_count(1)
    expect(console.button("Redrive…")).to_be_hidden()

    operator.permissions.add(Rule("support", "write", "group:shipping"))
    expect(console.button("Redrive…")).to_be_visible()
    console.link("Partitions").click()
    console.button("Reset…").click()
    console.button("Preview").click()
    expect(console.rows("Effect of the reset")).to_have_count(1)


def test_a_withdrawn_permission_ends_the_tail(console, sign_in, operator):
    sign_in("reader", "topics/salaries/tail", "read topic:salaries", "describe topic:salaries")
    state = console.page.get_by_role("status")
    expect(state).to_have_text("live")
    rule = Rule("reader", "read", "topic:salaries")
    operator.permissions.remove(rule)
    expect(state).to_have_text("ended")
    expect(console.alert).to_contain_text("Permission denied")

    operator.permissions.add(rule)
    console.button("Start again").click()
    expect(state).to_have_text("live")


def test_a_revoked_token_leads_to_the_form_and_removes_the_data(console, sign_in, operator):
    sign_in("leaver", "topics/orders", "read topic:orders")
    expect(console.text("a record")).to_be_visible()
    operator.permissions.revoke_token("leaver")
    expect(console.field("Token")).to_be_visible()
    expect(console.alert).to_contain_text("token")
    expect(console.text("a record")).to_be_hidden()


def test_a_user_without_a_token_sees_what_anonymous_may(console, operator):
    rule = Rule("anonymous", "read", "topic:orders")
    operator.permissions.add(rule)
    console.open("topics/orders")
    console.button("Continue without a token").click()
    expect(console.rows("Records")).to_contain_text("a record")
    operator.permissions.remove(rule)
    console.button("Show").click()
    expect(console.alert).to_be_visible()
    console.button("Sign in").click()
    expect(console.field("Token")).to_be_visible()


def test_a_second_enter_does_not_lose_the_token(console, operator_token):
    console.open("topics")
    console.field("Token").fill(operator_token)
    console.page.evaluate("for (const _ of [1, 2]) document.forms[0].requestSubmit()")
    expect(console.text("Signed in as ops")).to_be_visible()
    assert console.page.evaluate("sessionStorage.length") == 1


def test_continuing_without_a_token_drops_the_one_that_is_being_checked(
    console, operator, operator_token
):
    rule = Rule("anonymous", "describe", "topic:orders")
    operator.permissions.add(rule)
    console.open("topics")
    console.field("Token").fill(operator_token)
    console.page.evaluate(
        "document.forms[0].requestSubmit(); document.querySelector('main > button').click()"
    )
    expect(console.text("Signed in as anonymous")).to_be_visible()
    assert console.page.evaluate("sessionStorage.length") == 0
    expect(console.rows("Topics").get_by_role("link")).to_have_text(["orders"])
    operator.permissions.remove(rule)


def test_the_records_of_a_table_are_offered_only_with_all_data(console, sign_in, operator):
    operator.table("prices").put("tea", b"3")
    sign_in("clerk", "topics/prices", "read table:prices")
    tabs = console.page.get_by_role("navigation", name="Views of the topic").get_by_role("link")
    expect(tabs).to_have_text(["Partitions", "Usage", "Settings"])
    operator.permissions.add(Rule("clerk", "read", "*"))
    console.page.reload()
    expect(tabs).to_have_count(6)
    operator.permissions.add(Rule("clerk", "read", "topic:salaries", "deny"))
    console.page.reload()
    expect(tabs).to_have_text(["Partitions", "Usage", "Settings"])
