"""The gRPC stubs and servicers of our services, as ``protoc`` would generate them.

The package has no generated modules ``*_pb2_grpc``, so they are built from the descriptors.
"""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, NoReturn

import grpc
from google.protobuf.descriptor import FileDescriptor, MethodDescriptor, ServiceDescriptor
from google.protobuf.message_factory import GetMessageClass

from quorumlog.protocol._pb import peer_pb2, permissions_pb2, plain_pb2, proglog_pb2, quorumlog_pb2


def stubs_of(file: FileDescriptor) -> dict[str, object]:
    """For a service ``Log``, return ``LogStub``, ``LogServicer`` and
    ``add_LogServicer_to_server``, by name."""
    contents: dict[str, object] = {}
    for name, service in file.services_by_name.items():
        handlers = dict.fromkeys(service.methods_by_name, _unimplemented)
        contents[f"{name}Stub"] = _stub_class(service)
        contents[f"{name}Servicer"] = type(f"{name}Servicer", (), handlers)
        contents[f"add_{name}Servicer_to_server"] = _registration(service)
    return contents


def _stub_class(service: ServiceDescriptor) -> type:
    def bind_methods(stub: object, channel: Any) -> None:
        for method in service.methods:
            call = getattr(channel, _kind_of(method))(
                f"/{service.full_name}/{method.name}",
                request_serializer=GetMessageClass(method.input_type).SerializeToString,
                response_deserializer=GetMessageClass(method.output_type).FromString,
            )
            setattr(stub, method.name, call)

    return type(f"{service.name}Stub", (), {"__init__": bind_methods})


def _registration(service: ServiceDescriptor) -> Callable[[object, Any], None]:
    def add_to_server(servicer: object, server: Any) -> None:
        handlers = {
            method.name: getattr(grpc, f"{_kind_of(method)}_rpc_method_handler")(
                getattr(servicer, method.name),
                request_deserializer=GetMessageClass(method.input_type).FromString,
                response_serializer=GetMessageClass(method.output_type).SerializeToString,
            )
            for method in service.methods
        }
        generic = grpc.method_handlers_generic_handler(service.full_name, handlers)
        server.add_generic_rpc_handlers([generic])

    return add_to_server


def _kind_of(method: MethodDescriptor) -> str:
    """gRPC's name for the shape of a method, such as ``unary_stream``."""
    requests = "stream" if method.client_streaming else "unary"
    responses = "stream" if method.server_streaming else "unary"
    return f"{requests}_{responses}"


def _unimplemented(servicer: object, request: object, context: Any) -> NoReturn:
    context.set_code(grpc.StatusCode.UNIMPLEMENTED)
    context.set_details("this server does not implement the method")
    raise NotImplementedError


peer_pb2_grpc = SimpleNamespace(**stubs_of(peer_pb2.DESCRIPTOR))
permissions_pb2_grpc = SimpleNamespace(**stubs_of(permissions_pb2.DESCRIPTOR))
plain_pb2_grpc = SimpleNamespace(**stubs_of(plain_pb2.DESCRIPTOR))
proglog_pb2_grpc = SimpleNamespace(**stubs_of(proglog_pb2.DESCRIPTOR))
quorumlog_pb2_grpc = SimpleNamespace(**stubs_of(quorumlog_pb2.DESCRIPTOR))
