"""The real API server of Kubernetes and its controller of StatefulSets, on loopback. No kubelet
runs, so a test reports the readiness of pods."""

import http.client
import json
import ssl
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from deploy.chart import CHART, NAMESPACE
from deploy.programs import output, program, run
from quorumlog.testing.ports import HOST, reserve_port
from support.certificates import Issuer
from support.waiting import wait_for

_START_S = 180
_USERS = (
    "admin,admin,1,system:masters\ncontroller,system:kube-controller-manager,2,system:masters\n"
)
"""The token, the name, the id and the groups of each user."""


class ControlPlane:
    def __init__(self, directory: Path, port: int) -> None:
        self.directory = directory
        self.port = port
        self.tls = Issuer(directory / "certs").node

    def request(self, method: str, path: str, body: object = None, token: str = "admin") -> Any:
        context = ssl.create_default_context(cafile=self.tls.ca)
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {token}", "Content-Type": kind}
        with closing(
            http.client.HTTPSConnection(HOST, self.port, timeout=60, context=context)
        ) as connection:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
        if response.status >= 300:
            raise http.client.HTTPException(text)
        return json.loads(text) if text.startswith("{") else text

    def is_ready(self) -> bool:
        with suppress(OSError, http.client.HTTPException):
            return bool(self.request("GET", "/readyz"))
        return False

    def configuration(self, token: str) -> Path:
        """Write the kubeconfig of a user."""
        server = {"server": f"https://{HOST}:{self.port}", "certificate-authority": self.tls.ca}
        document = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        path = self.directory / f"{token}.json"
        path.write_text(json.dumps(document))
        path.chmod(0o600)
        return path

    def helm(self, *arguments: str | Path, stdin: str = "") -> str:
        options = ["--kubeconfig", self.configuration("admin"), "--namespace", NAMESPACE]
        return output(run(program("helm"), *arguments, *options, stdin=stdin))

    def apply(self, name: str, values: Mapping[str, Any], chart: Path = CHART) -> str:
        """Install or upgrade a release, and return what Helm prints."""
        return self.helm(
            "upgrade", "--install", name, chart, "--values", "-", stdin=json.dumps(values)
        )


@contextmanager
def running_control_plane(directory: Path) -> Iterator[ControlPlane]:
    with ExitStack() as stack:

        def start(name: str, *flags: str) -> None:
            log = stack.enter_context((directory / f"{name}.log").open("w"))
            command = [program(name), *flags]
            process = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
            stack.callback(process.kill)

        def new_port() -> int:
            return stack.enter_context(reserve_port()).getsockname()[1]

        plane = ControlPlane(directory, new_port())
        etcd, peers = f"http://{HOST}:{new_port()}", f"http://{HOST}:{new_port()}"
        start(
            "etcd",
            *(f"--data-dir={directory}/etcd", f"--initial-cluster=default={peers}"),
            *(f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}"),
            *(f"--listen-peer-urls={peers}", f"--initial-advertise-peer-urls={peers}"),
        )
        (directory / "users.csv").write_text(_USERS)
        start(
            "kube-apiserver",
            *(f"--etcd-servers={etcd}", f"--secure-port={plane.port}", f"--bind-address={HOST}"),
            *(f"--advertise-address={HOST}", "--endpoint-reconciler-type=none"),
            *(f"--tls-cert-file={plane.tls.cert}", f"--tls-private-key-file={plane.tls.key}"),
            *(f"--token-auth-file={directory}/users.csv", "--authorization-mode=RBAC"),
            f"--service-account-issuer=https://{HOST}:{plane.port}",
            f"--service-account-key-file={plane.tls.cert}",
            f"--service-account-signing-key-file={plane.tls.key}",
            "--service-cluster-ip-range=10.0.0.0/24",
        )
        wait_for("the API server", plane.is_ready, _START_S)
        start(
            "kube-controller-manager",
            f"--kubeconfig={plane.configuration('controller')}",
            "--controllers=statefulset,serviceaccount",
            *("--use-service-account-credentials", "--leader-elect=false", "--secure-port=0"),
        )
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        namespace = {"metadata": {"name": NAMESPACE, "labels": labels}}
        plane.request("POST", "/api/v1/namespaces", namespace)
        yield plane
