"""Passwords, and the rules of Kafka's ACLs, come back from a backup of the cluster."""

from quorumlog import Rule
from quorumlog._shared.permissions.tokens import digest_of
from quorumlog.backups.contents import read_metadata
from quorumlog.log.config import LogConfig
from quorumlog.server.kafka.scram import Login
from support.cluster_backups import at_a_site, restore_node
from support.kafka_security import SHA_256, ScramClient, set_natively


@at_a_site
async def test_a_user_logs_in_at_the_restored_cluster(site):
    rule = Rule("ann", "consume", "group:a*{2A}")
    await site.client.permissions.add(rule)
    await set_natively(site.client, "ann", "secret")
    await site.back_up()
    _, disk = await restore_node(site.archive)
    clock = site.cluster.nodes["n1"].clock
    policy = read_metadata(disk, "data/groups/0", "scratch", LogConfig(), clock)[0].policy
    client = ScramClient("ann", "secret")
    login = Login(policy, SHA_256, client.first, "nonce")
    secret, answer = login.finish(client.second(login.challenge))
    assert (policy.tokens[digest_of(secret)].principal, answer) == ("ann", client.expected_end)
    assert policy.rules == {rule}
    # Otherwise the salts of unknown users would change, and those of real ones would not.
    assert policy.decoy_key == site.cluster.metadata.policy.decoy_key != ""
