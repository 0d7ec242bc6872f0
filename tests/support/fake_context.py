"""A fake gRPC context. It shows a handler's calls as its caller would see them."""

from typing import NoReturn

import grpc

from quorumlog.net.rpc_status import TrailingMetadata


class Aborted(grpc.RpcError):
    """The status with which a handler ended its call. It has the methods of the error of a real
    call."""

    def __init__(self, code: grpc.StatusCode, details: str, metadata: TrailingMetadata) -> None:
        super().__init__(f"{code.name}: {details}")
        self._status = (code, details, metadata)

    def code(self) -> grpc.StatusCode:
        return self._status[0]

    def details(self) -> str:
        return self._status[1]

    def trailing_metadata(self) -> TrailingMetadata:
        return self._status[2]


class FakeContext:
    async def abort(
        self, code: grpc.StatusCode, details: str = "", trailing_metadata: TrailingMetadata = ()
    ) -> NoReturn:
        raise Aborted(code, details, trailing_metadata)
