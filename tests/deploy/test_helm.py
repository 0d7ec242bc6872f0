"""The Helm chart, as ``helm template`` renders it."""

import base64
import json
import os
import re
import signal
import subprocess
import tomllib
from pathlib import Path

import pytest
import yaml

import quorumlog
from deploy import image
from deploy.chart import CHART, Kubernetes, Release, template
from deploy.programs import output, program, run
from deploy.sandbox import Network, Sandbox
from support.certificates import Issuer
from support.command_line import COMMAND
from support.waiting import wait_for

SERVICE = "quorumlog.shop.svc.cluster.local"
SECURE = {
    "tls": {"secretName": "certificate", "issuerRef": {"name": "ca", "kind": "Issuer"}},
    "gossipKeysSecret": "gossip",
    "encryptionKeysSecret": "keys",
    "kafka": True,
}
RACKS = {"rackLabel": "topology.kubernetes.io/zone", "serviceAccount": {"create": True}}
KAFKA_CLIENT = f"""
import confluent_kafka
producer = confluent_kafka.Producer({{
    "bootstrap.servers": "{SERVICE}:9092",
    "security.protocol": "SSL",
    "ssl.ca.location": "/certs/ca.pem",
    "ssl.certificate.location": "/certs/client.pem",
    "ssl.key.location": "/certs/client.key",
}})
for partition in range(3):
    producer.produce("orders", b"pear", partition=partition)
assert producer.flush(20) == 0
"""


@pytest.mark.parametrize("values", [{}, SECURE, RACKS], ids=["default", "secure", "racks"])
def test_helm_accepts_the_chart(values) -> None:
    lint = [program("helm"), "lint", "--strict", CHART, "--values", "-"]
    output(run(*lint, stdin=json.dumps(values)))


@pytest.mark.parametrize(
    ("values", "totals"),
    [
        ({}, [1 << 30]),
        ({"resources": {"requests": {"memory": "1.5Gi"}}}, [3 << 29]),
        ({"resources": {"requests": {"memory": "100Mi"}}}, [256 << 20]),
        ({"resources": {"limits": {"memory": "2Gi"}}}, []),
        ({"resources": {"requests": None}}, []),
        ({"settings": {"memory_bytes": 1 << 31}}, []),
    ],
)
def test_the_request_is_the_memory_of_a_node_without_a_limit_or_a_setting(values, totals) -> None:
    script = Release(values).container["command"][-1]
    assert re.findall(r"MEMORY_BYTES:-(.*)}", script) == [*map(str, totals)]


def test_the_chart_has_the_version_of_the_package() -> None:
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text("utf-8"))
    assert chart["version"] == chart["appVersion"] == quorumlog.__version__


def test_the_objects_refer_to_each_other_also_with_the_longest_name() -> None:
    release = Release(SECURE | {"podLabels": {"team": "a"}}, name="x" * 53)
    spec, pod = release.stateful_set["spec"], release.pod["spec"]
    (budget,) = [each["spec"] for each in release.of_kind("PodDisruptionBudget")]
    assert len(release.stateful_set["metadata"]["name"]) <= 52
    assert (spec["podManagementPolicy"], budget["maxUnavailable"]) == ("Parallel", 1)
    assert budget["selector"] == spec["selector"]
    assert spec["selector"]["matchLabels"].items() < release.pod["metadata"]["labels"].items()
    assert pod["securityContext"]["runAsUser"] == pod["securityContext"]["fsGroup"] == image.USER
    ports = {port["name"]: port["containerPort"] for port in release.container["ports"]}
    for service in release.of_kind("Service"):
        assert service["spec"]["selector"] == spec["selector"]["matchLabels"]
        assert all(ports[port["targetPort"]] == port["port"] for port in service["spec"]["ports"])


def test_the_values_of_an_earlier_chart_give_the_same_objects() -> None:
    """``helm upgrade --reuse-values`` does not add the defaults of the new chart."""
    added = "env envFrom serviceAccount extraVolumes extraVolumeMounts rackLabel guardUpdates"
    added += " runAsUser"
    earlier = dict.fromkeys(added.split()) | {"tls": {"caBundle": None}}
    assert Release(earlier).objects == Release({}).objects


def test_the_user_is_chosen_or_left_to_the_platform() -> None:
    for user, expected in (1_000_680_000, 1_000_680_000), ("", None):
        context = Release({"runAsUser": user}).pod["spec"]["securityContext"]
        assert {context.get(key) for key in ("runAsUser", "runAsGroup", "fsGroup")} == {expected}
        assert context["runAsNonRoot"]


def test_an_old_kubernetes_gets_no_admission_policy() -> None:
    for version, expected in ("1.29.9", False), ("1.30.1-gke.1", True):
        objects = output(run(program("helm"), "template", CHART, "--kube-version", version))
        assert ("ValidatingAdmissionPolicy" in objects) == expected


def test_probes_use_clear_text_until_tls_is_required() -> None:
    container = Release({"tls": {"secretName": "certificate", "mode": "prefer"}}).container
    for kind in "startup", "liveness", "readiness":
        assert container[f"{kind}Probe"]["httpGet"]["scheme"] == "HTTP"


def test_new_settings_restart_the_pods_and_new_replicas_do_not() -> None:
    settings = {
        "segment_bytes": 1 << 30,
        "http_hosts": ["a", "b"],
        "rack": 'a "b"',
        "gossip_label": "",
    }
    changed, default = Release({"settings": settings}), Release({})
    config = tomllib.loads(changed.of_kind("ConfigMap")[0]["data"]["quorumlog.toml"])
    assert {name: config.get(name, "") for name in settings} == settings
    assert isinstance(config["segment_bytes"], int)
    assert changed.pod != default.pod == Release({"replicas": 7}).pod


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"replica": 5}, "replica"),
        ({"replicas": 1}, "bootstrapExpect must be at most replicas (1), not 3"),
        ({"bootstrapExpect": 1}, "forms no cluster of several pods"),
        ({"bootstrapExpect": 2}, "bootstrapExpect"),
        ({"settings": {"listen": "0.0.0.0:1"}}, "settings.listen is set by the chart"),
        ({"settings": {"auth_mode": "tokens"}}, "set gossipKeysSecret"),
        ({"tls": {"issuerRef": {"name": "ca"}}}, "needs tls.secretName"),
        ({"tls": {"caBundle": {"secretName": "a"}}}, "set tls.secretName"),
        ({"tls": {"caBundle": {"secretName": "a", "configMapName": "b"}}}, "remove one"),
        ({"env": {"AWS_REGION": "a"}}, "env"),
        ({"env": [{"name": "QUORUMLOG_DATA_DIR", "value": "/"}]}, "is set by the chart"),
        ({"serviceAccount": {"annotations": {"a": "b"}}}, "set serviceAccount.create"),
        ({"runAsUser": 0}, "runAsUser"),
        ({"rackLabel": "zone"}, "rackLabel needs an account"),
        (RACKS | {"settings": {"rack": "a"}}, "settings.rack is set by the chart"),
    ],
)
def test_values_that_cannot_work_are_refused(values, message: str) -> None:
    result = template(values)
    assert result.returncode == 1
    assert message in result.stderr


def secrets_of(release: Release, directory: Path) -> dict[str, dict[str, str]]:
    """Issue the certificate that the chart requests from cert-manager, and create the keys."""
    (request,) = [each["spec"] for each in release.of_kind("Certificate")]
    tls = Issuer(directory).issue(request["commonName"], *request["dnsNames"])
    files = {"ca.crt": tls.ca, "tls.crt": tls.cert, "tls.key": tls.key}
    output(run(*COMMAND, "log", "new-key", directory / "keys.toml"))
    return {
        request["secretName"]: {name: Path(path).read_text() for name, path in files.items()},
        "gossip": {"gossip.json": json.dumps([base64.b64encode(os.urandom(32)).decode()])},
        "keys": {"keys.toml": (directory / "keys.toml").read_text()},
    }


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.parametrize("settings", [{}, {"workers": 2}], ids=["one worker", "two workers"])
def test_a_secure_release_is_updated_pod_by_pod_and_outlives_its_majority(
    network: Network, tmp_path: Path, settings: dict[str, int]
) -> None:
    values = SECURE | {"settings": settings}
    release = Release(values)
    kubernetes = Kubernetes(network, secrets_of(release, tmp_path / "certs"))
    pods = [kubernetes.start(release, ordinal, ordinal) for ordinal in range(3)]
    for pod in pods:
        pod.wait("readiness")
    files = {path.name: path.read_text() for path in (tmp_path / "certs").iterdir()}
    variables = {
        "QUORUMLOG_SERVER": f"{SERVICE}:7400",
        "QUORUMLOG_TLS_CA": "/certs/ca.pem",
        "QUORUMLOG_TLS_CERT": "/certs/client.pem",
        "QUORUMLOG_TLS_KEY": "/certs/client.key",
    }
    client = Sandbox(network, 4, image.ENVIRONMENT | variables, image.USER)
    client.read_only["/certs"] = network.volume("client", files=files)
    client.quorumlog("permissions", "allow", "client", "--operator")
    client.quorumlog("permissions", "enable")
    client.quorumlog("topic", "create", "orders", "--partitions", "3")
    output(client.run(["python", "-c", KAFKA_CLIENT]))

    # Each new pod gets another address, which another pod may have had.
    release, free = Release(values | {"bootstrapExpect": 0}), 3
    for ordinal, old in reversed(list(enumerate(pods))):
        assert output(old.run(old.hook)) == f"{old.name} can be stopped\n"
        assert old.stop() == 0
        pods[ordinal], free = kubernetes.start(release, ordinal, free), old.number
        pods[ordinal].wait("readiness")
    assert client.quorumlog("consume", "orders") == "pear\n" * 3

    survivor, *lost = pods
    for pod in lost:
        os.kill(pod.pid, signal.SIGKILL)
    wait_for("the end of readiness", lambda: not survivor.probe("readiness"), 30)
    assert survivor.probe("liveness")
    assert survivor.probe("startup")
    assert "unknown_variable" not in survivor.log.read_text()


@pytest.mark.slow
@pytest.mark.cluster
def test_further_pods_only_join_and_the_hook_waits_for_a_missing_pod(network: Network) -> None:
    release, kubernetes = Release({"replicas": 4, "stopWaitSeconds": 1}), Kubernetes(network, {})
    pods = {ordinal: kubernetes.start(release, ordinal, ordinal) for ordinal in (3, 2, 1)}
    for pod in pods.values():
        pod.wait("startup")
        assert pod.probe("liveness")
        assert not pod.probe("readiness")
    assert Path(f"/proc/{pods[3].pid}/cmdline").read_text().endswith("--bootstrap-expect\x000\0")
    pods[0] = kubernetes.start(release, 0, 0)
    for pod in pods.values():
        pod.wait("readiness")
    first = pods[0]
    first.quorumlog("topic", "create", "orders", "--partitions", "4")
    first.quorumlog("produce", "orders", stdin="pear\n")

    members = first.json("cluster", "status")["nodes"]
    (old,) = [node["id"] for node in members if node["name"] == pods[1].name]
    assert pods[1].stop() == 0
    refused = wait_for("a refusal", lambda: refusal(first.run(first.hook)))
    assert f"{first.name} cannot be stopped now" in refused

    # The pod returns with a new volume, so it is a new node with the name of the old one.
    pods[1] = kubernetes.start(release, 1, 4, claim="new")
    pods[1].wait("startup")
    first.quorumlog("cluster", "remove", old, "--wait", "30")
    pods[1].wait("readiness")
    wait_for("the consent of the hook", lambda: pods[1].run(pods[1].hook).returncode == 0)
    assert pods[1].quorumlog("consume", "orders") == "pear\n"


def refusal(result: "subprocess.CompletedProcess[str]") -> str:
    return result.stdout if result.returncode == 1 else ""


@pytest.mark.slow
@pytest.mark.cluster
def test_one_pod_with_tokens_passes_its_probes_and_its_hook(
    network: Network, tmp_path: Path
) -> None:
    values = {"replicas": 1, "bootstrapExpect": 1, "settings": {"auth_mode": "tokens"}}
    release = Release(SECURE | values | {"runAsUser": ""})
    pod = Kubernetes(network, secrets_of(release, tmp_path / "certs")).start(release, 0, 0)
    pod.wait("readiness")
    admin = pod.quorumlog("token", "create", "admin").strip()
    pod.quorumlog("permissions", "allow", "admin", "--operator")
    pod.quorumlog("permissions", "enable", QUORUMLOG_TOKEN=admin)
    assert output(pod.run(pod.hook)).startswith(f"{pod.name} can be stopped")


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.parametrize(
    "values",
    [
        {"settings": {"http_api": "on", "http_hosts": ["a.example.org", "ingress.example.org"]}},
        {
            "settings": {"http_api": "on"},
            "env": [{"name": "QUORUMLOG_HTTP_HOSTS", "value": "ingress.example.org"}],
        },
    ],
    ids=["setting", "variable"],
)
def test_the_json_api_accepts_each_name_of_the_pod_and_its_services(
    network: Network, values
) -> None:
    release = Release(values | {"replicas": 1, "bootstrapExpect": 1, "runAsUser": 1234})
    pod = Kubernetes(network, {}).start(release, 0, 0)
    pod.wait("readiness")
    hosts = [
        name + domain
        for name in ("quorumlog", "quorumlog-nodes", "quorumlog-0.quorumlog-nodes")
        for domain in ("", ".shop", ".shop.svc", ".shop.svc.cluster.local")
    ]
    for host in *hosts, pod.name, pod.address, "localhost", "ingress.example.org":
        assert pod.get(7480, "/v1/topics", host=host) == 200, host
    assert pod.get(7480, "/v1/topics", host="quorumlog.other.svc") == 403


@pytest.mark.slow
@pytest.mark.cluster
def test_a_pod_gets_its_variables_volumes_rack_and_authorities(
    network: Network, tmp_path: Path
) -> None:
    values = {
        "replicas": 1,
        "bootstrapExpect": 1,
        "tls": SECURE["tls"] | {"caBundle": {"secretName": "authorities", "key": "all.pem"}},
        "env": [{"name": "QUORUMLOG_RETENTION_INTERVAL_MS", "value": "100"}],
        "envFrom": [{"secretRef": {"name": "bucket"}}],
        "extraVolumes": [{"name": "history", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "history", "mountPath": "/mnt/history"}],
    }
    release = Release(RACKS | values)
    secrets = secrets_of(release, tmp_path / "certs")
    secrets["authorities"] = {"all.pem": secrets["certificate"].pop("ca.crt")}
    secrets["bucket"] = {"QUORUMLOG_OBJECT_STORAGE": "/mnt/history"}
    # What the init container leaves, which test_kubernetes.py runs.
    network.volume("rack-quorumlog-0", files={"name": "eu-central-1b"})
    pod = Kubernetes(network, secrets).start(release, 0, 0)
    pod.wait("readiness")
    assert pod.json("cluster", "status")["nodes"][0]["rack"] == "eu-central-1b"
    pod.quorumlog("topic", "create", "t", "--partitions", "1", "--local-retention-ms", "200")
    pod.quorumlog("produce", "t", stdin="pear\n")
    wait_for("the upload", lambda: list(pod.writable["/mnt/history"].rglob("*-0-1-*")), 60)
