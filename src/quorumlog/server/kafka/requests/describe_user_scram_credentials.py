"""DescribeUserScramCredentials: tells for which mechanisms users have passwords.

``kafka-configs --describe --entity-type users`` and consoles send it. A request without names asks
for all users. The response has no salts and no keys.
"""

from collections import Counter, defaultdict
from typing import Final

from quorumlog.errors import QuorumlogError
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.groups.calls import check_count
from quorumlog.server.kafka.permission_calls import (
    DESCRIBING,
    SCRAM_MECHANISMS,
    current_policy,
    failure,
)
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.describe_user_scram_credentials import (
    CredentialInfo,
    DescribeUserScramCredentialsRequest,
    DescribeUserScramCredentialsResponse,
    DescribeUserScramCredentialsResult,
)
from quorumlog.server.metadata.permissions import MAX_TOKENS

_NUMBERS: Final = {mechanism: number for number, mechanism in SCRAM_MECHANISMS.items()}


async def _handle(
    call: Call, request: DescribeUserScramCredentialsRequest
) -> DescribeUserScramCredentialsResponse:
    asked = request.users or []
    try:
        call.check(DESCRIBING)
        policy = await current_policy(call)
        check_count(len(asked), MAX_TOKENS, "users")
    except QuorumlogError as error:
        code, message = failure(call, error)
        return DescribeUserScramCredentialsResponse(error_code=code, error_message=message)
    by_user = defaultdict[str, list[CredentialInfo]](list)
    for token in policy.tokens.values():
        if verifier := policy.verifiers.get(token.name):
            number = _NUMBERS[verifier.mechanism]
            info = CredentialInfo(mechanism=number, iterations=verifier.iterations)
            by_user[token.principal].append(info)
    counts = Counter([user.name for user in asked] or sorted(by_user))
    results = [_result(user, count, by_user[user]) for user, count in counts.items()]
    return DescribeUserScramCredentialsResponse(error_message=None, results=results)


def _result(
    user: str, count: int, infos: list[CredentialInfo]
) -> DescribeUserScramCredentialsResult:
    """``count`` is how often the request names ``user``."""
    result = DescribeUserScramCredentialsResult(user=user, error_message=None)
    if count > 1:
        result.error_code = Code.DUPLICATE_RESOURCE
        result.error_message = "a request must name a user only once"
    elif not infos:
        result.error_code = Code.RESOURCE_NOT_FOUND
        result.error_message = "the user has no password"
    else:
        result.credential_infos = sorted(infos, key=lambda info: info.mechanism)
    return result


API: Final = Api(DescribeUserScramCredentialsRequest, CHECKED, _handle)
