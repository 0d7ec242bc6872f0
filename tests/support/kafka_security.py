"""A client's side of SCRAM, and Kafka's requests about passwords and ACLs."""

import hashlib
import hmac
from base64 import b64decode, b64encode

from quorumlog.server.kafka.requests.alter_user_scram_credentials import _token
from support.kafka_wire import schema

SHA_256, SHA_512 = "SCRAM-SHA-256", "SCRAM-SHA-512"
_NUMBERS = {SHA_256: 1, SHA_512: 2}


def _algorithm(mechanism):
    return "sha" + mechanism[-3:]


def salted(mechanism, password, salt=b"some salt", iterations=4096):
    return hashlib.pbkdf2_hmac(_algorithm(mechanism), password.encode(), salt, iterations)


class ScramClient:
    """The messages of one login. It shares no code with the node's side."""

    def __init__(self, user, password, mechanism=SHA_256):
        self.mechanism = mechanism
        self._password = password
        self._bare = f"n={user.replace('=', '=3D').replace(',', '=2C')},r=client-nonce"
        self.first = f"n,,{self._bare}".encode()
        self.expected_end = None

    def second(self, challenge):
        values = dict(each.split("=", 1) for each in challenge.decode().split(","))
        algorithm = _algorithm(self.mechanism)
        secret = salted(self.mechanism, self._password, b64decode(values["s"]), int(values["i"]))
        start = f"c=biws,r={values['r']}"
        signed = f"{self._bare},{challenge.decode()},{start}".encode()
        client_key = hmac.digest(secret, b"Client Key", algorithm)
        mask = hmac.digest(hashlib.new(algorithm, client_key).digest(), signed, algorithm)
        proof = bytes(left ^ right for left, right in zip(client_key, mask, strict=True))
        server_key = hmac.digest(secret, b"Server Key", algorithm)
        self.expected_end = b"v=" + b64encode(hmac.digest(server_key, signed, algorithm))
        return f"{start},p={b64encode(proof).decode()}".encode()


async def log_in(wire, user, password, mechanism=SHA_256):
    """Return the node's last response."""
    client = ScramClient(user, password, mechanism)
    response = await wire.authenticate(client.first.decode(), mechanism)
    if not response.error_code:
        pb = schema("sasl_authenticate", 2)
        second = client.second(response.auth_bytes)
        response = await wire.call(pb.SaslAuthenticateRequest(auth_bytes=second))
        assert response.error_code or response.auth_bytes == client.expected_end
    return response


async def bearer_login(wire, token):
    return await wire.authenticate(f"n,,\1auth=Bearer {token}\1\1", "OAUTHBEARER")


def set_password(user, password, mechanism=SHA_256, iterations=4096, salt=b"some salt"):
    return schema("alter_user_scram_credentials", 0).ScramCredentialUpsertion(
        name=user,
        mechanism=_NUMBERS[mechanism],
        iterations=iterations,
        salt=salt,
        salted_password=salted(mechanism, password, salt, iterations),
    )


async def set_natively(client, user, password):
    """Set a password as the Kafka port does, for a node without that port."""
    await client.permissions._change("CreateToken", _token(SHA_256, set_password(user, password)))


def delete_password(user, mechanism=SHA_256):
    pb = schema("alter_user_scram_credentials", 0)
    return pb.ScramCredentialDeletion(name=user, mechanism=_NUMBERS.get(mechanism, 0))


async def alter_passwords(wire, *changes):
    """Return the name of the error code for each user, in the order of the users' names."""
    pb = schema("alter_user_scram_credentials", 0)
    request = pb.AlterUserScramCredentialsRequest(
        deletions=tuple(it for it in changes if isinstance(it, pb.ScramCredentialDeletion)),
        upsertions=tuple(it for it in changes if isinstance(it, pb.ScramCredentialUpsertion)),
    )
    results = sorted((await wire.call(request)).results, key=lambda result: result.user)
    return [_name(result) for result in results]


async def describe_passwords(wire, *users):
    """Return the error of the request, or each user's error or iterations by mechanism."""
    pb = schema("describe_user_scram_credentials", 0)
    names = tuple(pb.UserName(name=user) for user in users)
    response = await wire.call(pb.DescribeUserScramCredentialsRequest(users=names or None))
    if response.error_code:
        return _name(response)
    return {
        result.user: {each.mechanism: each.iterations for each in result.credential_infos}
        or _name(result)
        for result in response.results
    }


_RESOURCES = {"any": 1, "topic": 2, "group": 3, "cluster": 4, "transaction": 5, "user": 7}
_PATTERNS = {"any": 1, "match": 2, "literal": 3, "prefixed": 4}
_PERMISSIONS = {"any": 1, "deny": 2, "allow": 3}
_OPERATION_NAMES = (
    "any all read write create delete alter describe cluster-action describe-configs alter-configs "
    "idempotent-write"
)
_OPERATIONS = {name: number for number, name in enumerate(_OPERATION_NAMES.split(), start=1)}
_WORDS = (_PERMISSIONS, None, _OPERATIONS, _RESOURCES, _PATTERNS, None)
"""The words of an ACL as text, such as "allow User:ann read topic literal orders". In a filter, `-`
is every principal or name."""


def _values(text):
    words = zip(text.split(" ", 5), _WORDS, strict=True)
    return [None if word == "-" else numbers[word] if numbers else word for word, numbers in words]


def _text(acl, resource):
    values = (acl.permission_type, acl.principal, acl.operation, resource.resource_type)
    values += (resource.pattern_type, resource.resource_name)
    return " ".join(
        next(name for name in numbers if numbers[name] == value) if numbers else value
        for value, numbers in zip(values, _WORDS, strict=True)
    )


def _filter(text):
    permission, principal, operation, resource, pattern, name = _values(text)
    return {
        "resource_type_filter": resource,
        "resource_name_filter": name,
        "pattern_type_filter": pattern,
        "principal_filter": principal,
        "host_filter": None,
        "operation": operation,
        "permission_type": permission,
    }


def _name(result):
    return result.error_code.name.upper()


async def create_acls(wire, *texts, host="*"):
    """Return the name of the error code for each ACL."""
    return [_name(result) for result in await acl_results(wire, *((it, host) for it in texts))]


async def acl_results(wire, *acls):
    """Create ACLs, each of which is a text and a host."""
    pb = schema("create_acls", 3)
    creations = tuple(
        pb.AclCreation(
            resource_type=resource,
            resource_name=name,
            resource_pattern_type=pattern,
            principal=principal,
            host=host,
            operation=operation,
            permission_type=permission,
        )
        for text, host in acls
        for permission, principal, operation, resource, pattern, name in [_values(text)]
    )
    return (await wire.call(pb.CreateAclsRequest(creations=creations))).results


async def describe_acls(wire, wanted):
    """Return the set of ACLs that match the filter, or the name of the error code."""
    response = await wire.call(schema("describe_acls", 3).DescribeAclsRequest(**_filter(wanted)))
    if response.error_code:
        return _name(response)
    return {_text(acl, resource) for resource in response.resources for acl in resource.acls}


async def delete_acls(wire, wanted):
    """Return the name of the error code for each ACL that matches the filter, or for the filter."""
    pb = schema("delete_acls", 3)
    request = pb.DeleteAclsRequest(filters=(pb.DeleteAclsFilter(**_filter(wanted)),))
    [result] = (await wire.call(request)).filter_results
    if result.error_code:
        return _name(result)
    return {_text(acl, acl): _name(acl) for acl in result.matching_acls}


async def authorized_operations(wire, topic):
    """Return the names of the operations that Metadata lists for the topic, and for the cluster."""
    pb = schema("metadata", 10)
    request = pb.MetadataRequest(
        topics=(pb.MetadataRequestTopic(topic_id=None, name=topic),),
        allow_auto_topic_creation=False,
        include_cluster_authorized_operations=True,
        include_topic_authorized_operations=True,
    )
    response = await wire.call(request)
    both = response.topics[0].topic_authorized_operations, response.cluster_authorized_operations
    return [{name for name, bit in _OPERATIONS.items() if bits >> bit & 1} for bits in both]
