"""AlterUserScramCredentials: sets and deletes the passwords of users.

``kafka-configs --alter --entity-type users``, Terraform and consoles send it. A password is stored
as a token (``permissions/passwords.py``), so the node makes the native calls that create and revoke
tokens. As in Kafka, a request can make one change for each user.
"""

from collections import Counter
from typing import Final

from quorumlog._shared.permissions import passwords
from quorumlog._shared.permissions.rules import check_principal
from quorumlog._shared.permissions.tokens import digest_of
from quorumlog.errors import InvalidArgument, QuorumlogError
from quorumlog.protocol._pb.permissions_pb2 import CreateTokenRequest
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.groups.calls import check_count
from quorumlog.server.kafka.permission_calls import (
    SCRAM_MECHANISMS,
    as_refusal,
    current_policy,
    failure,
)
from quorumlog.server.kafka.topic_changes import change_each
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.alter_user_scram_credentials import (
    AlterUserScramCredentialsRequest,
    AlterUserScramCredentialsResponse,
    AlterUserScramCredentialsResult,
    ScramCredentialDeletion,
    ScramCredentialUpsertion,
)

_MAX_CHANGES: Final = 1000

_Change = ScramCredentialDeletion | ScramCredentialUpsertion


async def _handle(
    call: Call, request: AlterUserScramCredentialsRequest
) -> AlterUserScramCredentialsResponse:
    changes: list[_Change] = [*request.deletions, *request.upsertions]
    by_user = {change.name: change for change in changes}
    counts = Counter(change.name for change in changes)

    async def alter(user: str) -> None:
        if counts[user] > 1:
            raise Refusal(Code.DUPLICATE_RESOURCE, "a request must change a user only once")
        try:
            await _make(call, by_user[user])
        except QuorumlogError as error:
            raise as_refusal(error) from None

    try:
        await _check(call, len(changes))
    except QuorumlogError as error:
        refused = failure(call, error)
        outcomes = [(user, refused) for user in by_user]
    else:
        outcomes = await change_each(call, list(by_user), str, alter)
    return AlterUserScramCredentialsResponse(
        results=[
            AlterUserScramCredentialsResult(user=user, error_code=code, error_message=message)
            for user, (code, message) in outcomes
        ]
    )


async def _check(call: Call, count: int) -> None:
    """Raise the errors that concern the whole request."""
    await current_policy(call)
    check_count(count, _MAX_CHANGES, "users")


async def _make(call: Call, change: _Change) -> None:
    mechanism = SCRAM_MECHANISMS.get(change.mechanism)
    if mechanism is None:
        raise Refusal(
            Code.UNSUPPORTED_SASL_MECHANISM,
            f"the mechanism must be {' or '.join(SCRAM_MECHANISMS.values())}",
        )
    try:
        check_principal(change.name)
        token = _token(mechanism, change) if isinstance(change, ScramCredentialUpsertion) else None
    except InvalidArgument as error:
        raise Refusal(Code.UNACCEPTABLE_CREDENTIAL, str(error)) from error
    if token is None:
        await call.client.permissions.revoke_token(passwords.token_name(mechanism, change.name))
    else:
        await call.client.permissions._change("CreateToken", token)


def _token(mechanism: str, new: ScramCredentialUpsertion) -> CreateTokenRequest:
    """Return the native request for a password. It has nothing with which a client can log in."""
    verifier = passwords.verifier_of(mechanism, new.iterations, new.salt, new.salted_password)
    client_key = passwords.client_key_of(mechanism, new.salted_password)
    return CreateTokenRequest(
        name=passwords.token_name(mechanism, new.name),
        principal=new.name,
        digest=digest_of(passwords.token_secret(new.name, client_key)),
        verifier=verifier.encode(),
    )


API: Final = Api(AlterUserScramCredentialsRequest, CHECKED, _handle)
