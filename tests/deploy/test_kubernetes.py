"""The Helm chart in a real control plane of Kubernetes, under the security standard restricted."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from http.client import HTTPException
from pathlib import Path
from typing import Any

import pytest

from deploy.chart import CHART, NAMESPACE
from deploy.control_plane import ControlPlane, running_control_plane
from quorumlog.testing.ports import HOST
from support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

API = f"/api/v1/namespaces/{NAMESPACE}"
ZONE = "topology.kubernetes.io/zone"
REFUSAL = "another pod is not ready"
WAIT_S = 90


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with running_control_plane(tmp_path_factory.mktemp("kubernetes")) as running:
        yield running


class Pods:
    """Those of one release. Its updates change the annotation ``round``."""

    def __init__(self, plane: ControlPlane, name: str) -> None:
        self._plane = plane
        self._name = name

    def apply(self, number: int, chart: Path = CHART, **values: Any) -> str:
        values |= {"podAnnotations": {"round": str(number)}}
        return self._plane.apply(self._name, values, chart)

    def all(self) -> list[Any]:
        query = f"labelSelector=app.kubernetes.io/instance={self._name}"
        return self._plane.request("GET", f"{API}/pods?{query}")["items"]

    def rounds(self) -> list[int]:
        return [int(each["metadata"]["annotations"]["round"]) for each in self.all()]

    def wait_for_rounds(self, *expected: int) -> None:
        wait_for(f"the rounds {expected}", lambda: self.rounds() == list(expected), WAIT_S)

    def report(self, ordinal: int, *, is_ready: bool) -> None:
        # Long ago, so that minReadySeconds have passed.
        since = "2020-01-01T00:00:00Z"
        condition = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": since}
        status = {"status": {"phase": "Running", "conditions": [condition]}}
        self._plane.request("PATCH", f"{API}/pods/{self._name}-{ordinal}/status", status)

    def delete(self, ordinal: int) -> None:
        self._plane.request("DELETE", f"{API}/pods/{self._name}-{ordinal}")

    def start_with_first_not_ready(self) -> None:
        self.apply(1)
        self.wait_for_rounds(1, 1, 1)
        for ordinal in range(3):
            self.report(ordinal, is_ready=ordinal > 0)

    def was_refused(self) -> bool:
        query = f"fieldSelector=involvedObject.name={self._name}"
        events = self._plane.request("GET", f"{API}/events?{query}")["items"]
        return any(REFUSAL in each["message"] for each in events)


def test_without_the_guard_an_update_deletes_a_second_pod(plane: ControlPlane) -> None:
    pods = Pods(plane, "quorumlog-unguarded")
    pods.start_with_first_not_ready()
    wait_for("the policy", lambda: is_guarded(plane, "quorumlog-unguarded-2"), WAIT_S)
    pods.apply(2, guardUpdates=False)
    pods.wait_for_rounds(1, 1, 2)


def test_an_update_waits_for_a_pod_that_is_not_ready(plane: ControlPlane) -> None:
    pods = Pods(plane, "quorumlog")
    pods.start_with_first_not_ready()
    wait_for("the policy", lambda: is_guarded(plane, "quorumlog-2"), WAIT_S)
    pods.apply(2)
    wait_for("the refusal", pods.was_refused, WAIT_S)
    assert pods.rounds() == [1, 1, 1]

    # The advice of the refusal.
    pods.delete(0)
    pods.wait_for_rounds(2, 1, 1)
    pods.report(0, is_ready=True)
    pods.wait_for_rounds(2, 1, 2)
    pods.report(2, is_ready=True)
    pods.wait_for_rounds(2, 2, 2)

    # All pods return at once, and an update reaches them although none is ready.
    for ordinal in range(3):
        pods.delete(ordinal)
    pods.wait_for_rounds(2, 2, 2)
    pods.apply(3)
    pods.wait_for_rounds(2, 2, 3)

    # Ready pods can be scaled away while others are not ready.
    pods.report(1, is_ready=False)
    pods.report(2, is_ready=True)
    pods.wait_for_rounds(2, 3, 3)
    pods.apply(3, replicas=2, bootstrapExpect=0)
    pods.wait_for_rounds(2, 3)


def test_a_release_is_guarded_again_after_it_was_uninstalled(plane: ControlPlane) -> None:
    pods = Pods(plane, "quorumlog-again")
    pods.apply(0)
    pods.wait_for_rounds(0, 0, 0)
    plane.helm("uninstall", "quorumlog-again")
    bindings = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings"
    assert plane.request("GET", f"{bindings}/quorumlog-again.{NAMESPACE}")
    # No garbage collector runs.
    for ordinal in range(3):
        pods.delete(ordinal)
    pods.start_with_first_not_ready()
    wait_for("the policy", lambda: is_guarded(plane, "quorumlog-again-2"), WAIT_S)


def test_pods_of_release_0_3_are_not_stopped_without_a_drain(
    plane: ControlPlane, tmp_path: Path
) -> None:
    old = Path(shutil.copytree(CHART, tmp_path / "old"))
    (old / "Chart.yaml").write_text(
        "{apiVersion: v2, name: quorumlog, version: 0.3.0, appVersion: 0.3.0}"
    )
    pods = Pods(plane, "quorumlog-old")
    path = f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/quorumlog-old"
    pods.apply(1, old, guardUpdates=False)
    pods.wait_for_rounds(1, 1, 1)
    for ordinal in range(3):
        pods.report(ordinal, is_ready=True)

    # Each further upgrade finds the new chart, and continues with the old pods that are left.
    for ordinal in 2, 1, 0:
        notes = pods.apply(2, guardUpdates=False)
        strategy = plane.request("GET", path)["spec"]["updateStrategy"]
        assert strategy["rollingUpdate"]["partition"] == ordinal + 1
        drained = re.findall(r"cluster drain quorumlog-old-(\d) --wait", notes)
        assert drained == ["2", "1", "0"][2 - ordinal :]
        plane.request("PATCH", path, json.loads(re.findall(r"-p '(.*)'", notes)[0]))
        pods.wait_for_rounds(*[1] * ordinal, *[2] * (3 - ordinal))
        pods.report(ordinal, is_ready=True)
    assert "drain" not in pods.apply(3, guardUpdates=False, runAsUser="")
    pods.wait_for_rounds(2, 2, 3)


def is_guarded(plane: ControlPlane, pod: str) -> bool:
    """Whether a trial deletion in the name of the controller is refused."""
    try:
        plane.request("DELETE", f"{API}/pods/{pod}?dryRun=All", token="controller")
    except HTTPException as error:
        return REFUSAL in str(error)
    return False


def test_the_init_container_reads_the_zone_with_the_account_of_the_chart(
    plane: ControlPlane, tmp_path: Path
) -> None:
    for name, labels in ("zoned", {ZONE: "eu-central-1b"}), ("plain", {}):
        plane.request("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}})
    pods = Pods(plane, "quorumlog-racks")
    pods.apply(
        1,
        rackLabel=ZONE,
        serviceAccount={"create": True, "annotations": {"example.org/role": "history"}},
        env=[{"name": "AWS_REGION", "value": "eu-central-1"}],
        envFrom=[{"secretRef": {"name": "bucket"}}],
        extraVolumes=[{"name": "history", "persistentVolumeClaim": {"claimName": "history"}}],
        extraVolumeMounts=[{"name": "history", "mountPath": "/mnt/history"}],
        tls={"secretName": "certificate", "caBundle": {"configMapName": "authorities"}},
    )
    pods.wait_for_rounds(1, 1, 1)
    spec = pods.all()[0]["spec"]
    account = f"{API}/serviceaccounts/{spec['serviceAccountName']}"
    assert plane.request("GET", account)["metadata"]["annotations"]["example.org/role"] == "history"
    (tmp_path / "ca.crt").write_text(Path(plane.tls.ca).read_text())
    _, *arguments, _, _ = spec["initContainers"][0]["command"]

    def read_rack(machine: str, account: str) -> "subprocess.CompletedProcess[str]":
        token = plane.request("POST", f"{account}/token", {"spec": {}})["status"]["token"]
        (tmp_path / "token").write_text(token)
        variables = {
            "NODE_NAME": machine,
            "KUBERNETES_SERVICE_HOST": HOST,
            "KUBERNETES_SERVICE_PORT": str(plane.port),
        }
        command = [sys.executable, *arguments, tmp_path, tmp_path / "rack"]
        return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True)

    assert "has no label" in read_rack("plain", account).stderr
    assert "cannot read the machine" in read_rack("zoned", f"{API}/serviceaccounts/default").stderr
    assert read_rack("zoned", account).returncode == 0
    assert (tmp_path / "rack").read_text() == "eu-central-1b"
