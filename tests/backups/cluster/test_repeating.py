"""How a backup repeats the requests to a slow or locked bucket."""

import asyncio

import pytest

from quorumlog._base.ports import BucketRefused
from quorumlog.backups.cluster.stored.repeating import repeated
from quorumlog.errors import Unavailable
from support.cluster_backups import at_a_site
from support.virtual_time import simulated


@simulated
async def test_an_attempt_that_outlasts_the_timeout_is_repeated():
    failures = [Unavailable("the connection broke")]

    async def upload():
        await asyncio.sleep(300)
        if failures:
            raise failures.pop()
        return "stored"

    assert await repeated(upload, 30) == "stored"


@simulated
async def test_a_lasting_refusal_keeps_its_type():
    async def refused():
        raise BucketRefused("wrong credentials")

    with pytest.raises(BucketRefused, match="gave up after 30 s"):
        await repeated(refused, 30)


@at_a_site
async def test_locked_backups_are_noted_and_dropped_when_their_lock_has_ended(site):
    refused = []

    def refuse_deletions(verb, name):
        if verb == "delete":
            refused.append(name)
            raise BucketRefused("the bucket locks the object")

    for _ in range(2):
        await site.back_up()
        await asyncio.sleep(2)
    first, _ = await site.archive.ids()
    site.bucket.before = refuse_deletions
    taken = await site.back_up(keep_s=0)
    assert "old objects were not deleted: the bucket locks the object" in taken.notes
    assert len(refused) == len(set(refused))
    assert len(await site.archive.ids()) == 3

    site.bucket.before = lambda verb, name: None
    assert first in (await site.back_up(keep_s=0)).dropped
