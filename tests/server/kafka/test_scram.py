"""SCRAM's messages, and passwords in the metadata, without a node."""

from base64 import b64decode

import pytest

from quorumlog import InvalidArgument, Unauthenticated, UnsafeChange
from quorumlog._shared.permissions import passwords
from quorumlog._shared.permissions.tokens import digest_of
from quorumlog.server.kafka.scram import Login
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.commands import raise_for
from quorumlog.server.metadata.state import MetadataState
from support.kafka_security import SHA_256, ScramClient, salted

RFC_SALT = b64decode("W22ZaJ0SNY7soEsUEjb6gQ==")


def password_change(user, password, salt=RFC_SALT, decoy_key="key"):
    secret = salted(SHA_256, password, salt)
    token = {
        "name": f"{SHA_256}:{user}",
        "principal": user,
        "digest": digest_of(passwords.token_secret(user, passwords.client_key_of(SHA_256, secret))),
        "verifier": passwords.verifier_of(SHA_256, 4096, salt, secret).encode(),
    }
    return {"add_token": token, "decoy_key": decoy_key}


def change(state, **fields):
    command = pb.Command(change_permissions=fields)
    raise_for(state.apply(command.SerializeToString(), state.applied_index + 1))


@pytest.fixture
def state():
    state = MetadataState()
    change(state, **password_change("user", "pencil"))
    return state


def token_of(state, user, password):
    client = ScramClient(user, password)
    login = Login(state.policy, SHA_256, client.first, "node-nonce")
    secret, _ = login.finish(client.second(login.challenge))
    return state.policy.tokens[digest_of(secret)]


def challenge_for(state, user):
    return Login(state.policy, SHA_256, ScramClient(user, "").first, "node-nonce").challenge


def test_the_example_of_rfc_7677(state):
    own_nonce = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"
    login = Login(state.policy, SHA_256, b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO", own_nonce)
    proof = "dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="
    _, answer = login.finish(f"c=biws,r=rOprNGfwEbeRWgbNEkqO{own_nonce},p={proof}".encode())
    assert answer == b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="


def test_users_with_the_same_password_and_salt_keep_their_principals(state):
    change(state, **password_change("a=b,c", "pencil"))
    assert [token_of(state, it, "pencil").principal for it in ("user", "a=b,c")] == [
        "user",
        "a=b,c",
    ]


def test_a_new_password_replaces_the_old_one(state):
    change(state, **password_change("user", "pen"))
    assert list(state.policy.tokens.values()) == [token_of(state, "user", "pen")]
    with pytest.raises(Unauthenticated):
        token_of(state, "user", "pencil")


def test_a_recorded_login_cannot_be_repeated(state):
    client = ScramClient("user", "pencil")
    recorded = client.second(Login(state.policy, SHA_256, client.first, "earlier").challenge)
    with pytest.raises(Unauthenticated, match="another login"):
        Login(state.policy, SHA_256, client.first, "later").finish(recorded)


@pytest.mark.parametrize(
    "message", [b"", b"p=tls-unique,,n=user,r=x", b"n,a=ops,n=user,r=x", b"n,,m=1,n=user,r=x"]
)
def test_a_first_message_that_asks_for_more_is_refused(state, message):
    with pytest.raises(Unauthenticated):
        Login(state.policy, SHA_256, message, "nonce")


@pytest.mark.parametrize("salt", [RFC_SALT, b"1ai3fs0cqy7v9kz2m4x6b8n0pd"])
def test_an_unknown_user_gets_answers_like_those_for_a_wrong_password(salt):
    state, other_cluster = MetadataState(), MetadataState()
    change(state, **password_change("user", "pencil", salt))
    change(other_cluster, **password_change("user", "pencil", salt, decoy_key="other"))
    shapes = state.policy.decoy_verifier(SHA_256, "nobody"), *state.policy.verifiers.values()
    assert len({verifier.shape for verifier in shapes}) == 1
    challenge = challenge_for(state, "nobody")
    assert challenge not in (challenge_for(state, "else"), challenge_for(other_cluster, "nobody"))
    change(state, **password_change("user", "pen", salt, decoy_key="later"))
    assert challenge_for(state, "nobody") == challenge
    messages = set()
    for user in ("user", "nobody"):
        with pytest.raises(Unauthenticated) as caught:
            token_of(state, user, "wrong")
        messages.add(str(caught.value))
    assert len(messages) == 1


def test_a_snapshot_keeps_passwords(state):
    restored = MetadataState()
    restored.restore(state.snapshot())
    assert restored.policy == state.policy
    assert token_of(restored, "user", "pencil").name == "SCRAM-SHA-256:user"


def test_an_operator_with_only_a_password_does_not_count_as_a_way_back_in(state):
    rule = {"principal": "user", "operation": "all", "resource": "*", "effect": "allow"}
    with pytest.raises(UnsafeChange):
        change(state, add_rules=[rule], enabled=True)


def test_the_name_of_a_password_is_that_of_its_principal(state):
    fields = password_change("user", "pencil")
    fields["add_token"]["principal"] = "ops"
    with pytest.raises(InvalidArgument, match="MECHANISM:PRINCIPAL"):
        change(state, **fields)
