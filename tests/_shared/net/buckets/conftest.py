import pytest

from quorumlog._base.runtime.system import SystemDisk, ThreadExecutor
from quorumlog._shared.net.buckets.locations import open_bucket
from support.azure_server import running_azure
from support.s3_server import running_s3


@pytest.fixture(scope="module")
def azure():
    with running_azure() as server:
        yield server


@pytest.fixture(scope="module")
def s3():
    with running_s3() as server:
        yield server


@pytest.fixture
def opened(monkeypatch):
    executor = ThreadExecutor(2)

    def open_at(location, environment=()):
        if "AWS_ENDPOINT" in environment:
            # The session's endpoint has the other name of this setting.
            monkeypatch.delenv("AWS_ENDPOINT_URL", raising=False)
        for name, value in dict(environment).items():
            monkeypatch.setenv(name, value)
        return open_bucket("bucket", str(location), SystemDisk(), executor)

    yield open_at
    executor.close()
