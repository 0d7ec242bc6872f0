"""ETags, If-Match and If-None-Match at a real node."""

import asyncio
import shutil
import uuid

import pytest
import pytest_asyncio

from quorumlog import AsyncClient
from quorumlog.server.http.routes import ROUTES
from support.http_calls import Api
from support.scrapes import node_in

pytestmark = [pytest.mark.asyncio(loop_scope="module")]
shared = pytest_asyncio.fixture(scope="module", loop_scope="module")


@shared
async def node(tmp_path_factory):
    async with node_in(tmp_path_factory.mktemp("node")) as node:
        yield node


@pytest.fixture
def api(node):
    return Api(node.http_address)


@pytest.fixture
def key():
    return f"/tables/config/keys/{uuid.uuid4().hex}"


async def put(api, key, value=b"first", **headers) -> str:
    answer = await api.send(
        f"PUT {key}", value, {n.replace("_", "-"): v for n, v in headers.items()}
    )
    assert answer.status == 200, answer.body
    assert answer.headers["etag"].endswith(f'-{answer.body["revision"]}"')
    return answer.headers["etag"]


CASES = [
    # If-Match, If-None-Match, the status of a GET, and whether an absent key can be changed.
    ("NOW", None, 200, False),
    ("OLD", None, 412, False),
    ("W/NOW", None, 412, False),
    ('"a,b", OLD ,, NOW,', None, 200, False),
    ('"other"', None, 412, False),
    ('""', None, 412, False),
    ("*", None, 200, False),
    (None, "*", 304, True),
    (None, "NOW", 304, True),
    (None, "OLD, W/NOW", 304, True),
    (None, "OLD", 200, True),
    ("*", "OLD", 200, False),
    ("*", "*", 304, False),
    ("NOW", "NOW", 304, False),
    ("OLD", "NOW", 412, False),
]


@pytest.mark.long
@pytest.mark.parametrize(("match", "none_match", "status", "allows_absent"), CASES)
async def test_each_method_follows_the_preconditions(api, match, none_match, status, allows_absent):
    for method, after in (("PUT", b"changed"), ("DELETE", None)):
        key = f"/tables/config/keys/{uuid.uuid4().hex}"
        old, now = await put(api, key), await put(api, key)
        given = {"If-Match": match, "If-None-Match": none_match}
        headers = {n: v.replace("OLD", old).replace("NOW", now) for n, v in given.items() if v}
        for line in (f"GET {key}", f"HEAD {key}?raw"):
            answer = await api.send(line, headers=headers)
            assert (answer.status, answer.headers["etag"]) == (status, now)
        for target, passes in ((key, status == 200), (f"{key}-absent", allows_absent)):
            before = await api.send(f"GET {target}?raw", headers={} if target == key else headers)
            assert before.status == (200 if target == key else 404)
            answer = await api.send(f"{method} {target}", after or b"", headers)
            found = await api.send(f"GET {target}?raw")
            if not passes:
                assert (answer.status, answer.body["error"]) == (412, "PRECONDITION_FAILED")
                assert found.body == before.body
            elif after:
                assert (found.body, found.headers["etag"]) == (after, answer.headers["etag"])
            else:
                assert (answer.body["existed"], found.status) == (target == key, 404)


async def test_one_of_several_writers_with_the_same_precondition_wins(api, key):
    async def statuses(headers):
        writes = (api.send(f"PUT {key}", b"", headers) for _ in range(5))
        return sorted(each.status for each in await asyncio.gather(*writes))

    assert await statuses({"If-None-Match": "*"}) == [200, *[412] * 4]
    assert await statuses({"If-Match": await put(api, key)}) == [200, *[412] * 4]
    for always in ({"If-Match": "*"}, {"If-None-Match": '"other"'}):
        assert await statuses(always) == [200] * 5


async def test_a_tag_of_a_deleted_table_matches_nothing(api, node):
    key = "/tables/again/keys/k"
    old = await put(api, key, If_None_Match="*")
    async with AsyncClient(node.address) as client:
        await client.delete_topic("again", force=True)
        assert (await api.send(f"PUT {key}", b"", {"If-Match": old})).status == 412
        assert "again" not in [each["name"] for each in await api("GET /tables")]
    new = await put(api, key)
    assert new.rpartition("-")[2] == old.rpartition("-")[2]
    assert (await api.send(f"GET {key}", headers={"If-None-Match": old})).status == 200
    for method in ("PUT", "DELETE"):
        assert (await api.send(f"{method} {key}", headers={"If-Match": old})).status == 412


async def test_the_parameters_of_a_write_apply_as_well(api, key):
    await put(api, f"{key}?fencing_token=5&ttl_s=500", If_None_Match="*")
    entry = await api(f"GET {key}")
    assert (entry["fencing_token"], entry["expires_in_s"] > 0) == (5, True)
    for headers in ({"If-Match": "*"}, {"If-None-Match": '"other"'}):
        for query, reason in (("if_revision=0", "COMPARISON"), ("fencing_token=4", "STALE")):
            status, error = await api.error(f"PUT {key}?{query}", b"", headers)
            assert (status, error.startswith(reason)) == (409, True)
    await put(api, f"{key}?if_revision={entry['revision']}&fencing_token=5", If_None_Match='"a"')


async def test_what_cannot_be_checked_is_refused(api, key):
    tag = await put(api, key)
    for headers in [
        *({"If-Match": each} for each in ("", tag.strip('"'), f"*, {tag}", f"{tag} {tag}")),
        {"If-None-Match": "7"},
        {"Content-Range": "bytes 0-0/5"},
    ]:
        status, error = await api.error(f"PUT {key}", b"x", headers)
        assert (status, next(iter(headers)) in error) == (400, True)
    assert await api(f"GET {key}?raw") == b"first"


async def test_a_date_is_ignored_because_no_resource_has_one(api, key):
    await put(api, key, If_Unmodified_Since="Thu, 01 Jan 1970 00:00:00 GMT")


async def test_no_other_route_ignores_a_precondition(api):
    for route in ROUTES:
        if not route.has_etag and (route.method != "GET" or route.streams):
            path = route.path.removeprefix("/v1").replace("{", "").replace("}", "")
            for name in ("If-Match",) if route.streams else ("If-Match", "If-None-Match"):
                status, error = await api.error(f"{route.method} {path}", b"", {name: "*"})
                assert (status, f"cannot check {name}" in error) == (400, True), route.path


async def curl(node, path: str, *options) -> str:
    if shutil.which("curl") is None:
        pytest.skip("there is no curl command")
    process = await asyncio.create_subprocess_exec(
        *("curl", "-qs", "--noproxy", "*", "-w", " %{http_code}", *options),
        f"http://{node.http_address}{path}",
        stdout=asyncio.subprocess.PIPE,
    )
    return (await process.communicate())[0].decode()


@pytest.mark.parametrize("path", ["/v1/topics", "/livez", "/console/"])
async def test_a_resource_without_an_etag_matches_only_the_asterisk(node, path):
    for header, status in [
        ('If-Match: "a"', "412"),
        ("If-Match: *", "200"),
        ('If-None-Match: "a"', "200"),
        ("If-None-Match: *", "304"),
        ("If-None-Match: 0", "200"),
        ("If-None-Match;", "200"),  # empty
    ]:
        assert (await curl(node, path, "-H", header)).endswith(status)


async def test_curl_compares_with_the_etag_that_it_has_saved(api, node, key, tmp_path):
    await put(api, key)
    path, saved = f"/v1{key}?raw", tmp_path / "etag"
    assert await curl(node, path, "--etag-save", saved) == "first 200"
    assert await curl(node, path, "--etag-compare", saved) == " 304"
    await put(api, key, b"second", If_Match=saved.read_text().strip())
    assert await curl(node, path, "--etag-compare", saved) == "second 200"


async def test_the_host_in_a_target_counts_instead_of_the_header(node):
    for host, status in (("localhost", "200"), ("other.example", "403")):
        target = f"http://{host}/v1/whoami"
        assert (await curl(node, "/", "--request-target", target)).endswith(status)
