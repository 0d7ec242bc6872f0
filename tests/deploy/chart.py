"""Renders the Helm chart, and runs its pods as Kubernetes would."""

import json
import re
import subprocess
from collections.abc import Mapping
from typing import Any

import yaml

from deploy import image
from deploy.programs import DEPLOY, output, program, run
from deploy.sandbox import Network, Sandbox
from support.waiting import wait_for

CHART = DEPLOY / "helm/quorumlog"
NAMESPACE = "shop"
ASSIGNED_USER = 1_000_680_000
"""What a platform such as OpenShift gives a pod that names no user and no group."""


def template(
    values: Mapping[str, Any], name: str = "quorumlog"
) -> "subprocess.CompletedProcess[str]":
    options = ["--namespace", NAMESPACE, "--values", "-"]
    return run(program("helm"), "template", name, CHART, *options, stdin=json.dumps(values))


class Release:
    def __init__(self, values: Mapping[str, Any], name: str = "quorumlog") -> None:
        self.objects = list(yaml.safe_load_all(output(template(values, name))))
        (self.stateful_set,) = self.of_kind("StatefulSet")
        self.pod = self.stateful_set["spec"]["template"]
        (self.container,) = self.pod["spec"]["containers"]

    def of_kind(self, kind: str) -> list[Any]:
        return [each for each in self.objects if each["kind"] == kind]


class Pod(Sandbox):
    container: Any
    name: str

    def probe(self, kind: str) -> bool:
        request = self.container[f"{kind}Probe"]["httpGet"]
        ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        return self.get(ports[request["port"]], request["path"], request["scheme"]) == 200

    def wait(self, kind: str) -> None:
        wait_for(f"{kind} of {self.name}", lambda: self.probe(kind), 40)

    @property
    def hook(self) -> list[str]:
        return self.container["lifecycle"]["preStop"]["exec"]["command"]


class Kubernetes:
    """Has the part of the kubelet and of the cluster's DNS that the chart uses."""

    def __init__(self, network: Network, secrets: Mapping[str, Mapping[str, str]]) -> None:
        self._network = network
        self._secrets = secrets
        self._numbers: dict[str, int] = {}

    def start(self, release: Release, ordinal: int, number: int, claim: str = "") -> Pod:
        """Start a pod in the namespace ``number``. ``claim`` selects another persistent volume."""
        name = f"{release.stateful_set['metadata']['name']}-{ordinal}"
        self._numbers[name] = number
        self._publish(release)
        fields = {"metadata.name": name, "status.podIP": self._network.namespaces.address(number)}
        variables: dict[str, str] = {}
        for source in release.container.get("envFrom", []):
            variables |= self._secrets[source["secretRef"]["name"]]
        for each in release.container["env"]:
            if "value" in each:
                variables[each["name"]] = expand(each["value"], variables)
            else:
                variables[each["name"]] = fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
        user = release.pod["spec"]["securityContext"].get("runAsUser", ASSIGNED_USER)
        pod = Pod(self._network, number, image.ENVIRONMENT | variables, user)
        pod.container, pod.name = release.container, name
        for mount in release.container["volumeMounts"]:
            mounts = pod.read_only if mount.get("readOnly") else pod.writable
            mounts[mount["mountPath"]] = self._volume(release, mount["name"], claim or name)
        pod.start([expand(word, variables) for word in release.container["command"]])
        return pod

    def _publish(self, release: Release) -> None:
        """The name of a service has the addresses of its pods, because no test runs kube-proxy."""
        names = []
        for service in release.of_kind("Service"):
            name, spec = service["metadata"]["name"], service["spec"]
            domain = f"{name}.{NAMESPACE}.svc.cluster.local"
            if name == release.stateful_set["spec"]["serviceName"]:
                assert (spec["clusterIP"], spec["publishNotReadyAddresses"]) == ("None", True)
                names += [(f"{pod}.{domain}", number) for pod, number in self._numbers.items()]
            names += [(domain, number) for number in self._numbers.values()]
        self._network.publish(names)

    def _volume(self, release: Release, name: str, pod: str):
        """Volumes belong to root, and the pod uses them through ``fsGroup``."""
        group = release.pod["spec"]["securityContext"].get("fsGroup", ASSIGNED_USER)
        owner, path = (0, group), f"{name}-{pod}"
        claims = release.stateful_set["spec"]["volumeClaimTemplates"]
        if name in [claim["metadata"]["name"] for claim in claims]:
            volume = self._network.volume(path, owner, 0o2775)
            (volume / "lost+found").mkdir(0o700, exist_ok=True)
            return volume
        (volume,) = [each for each in release.pod["spec"]["volumes"] if each["name"] == name]
        if secret := volume.get("secret"):
            files = self._secrets[secret["secretName"]]
            if "items" in secret:
                files = {item["path"]: files[item["key"]] for item in secret["items"]}
            return self._network.volume(path, owner, 0o755, files, secret.get("defaultMode", 0o644))
        if "configMap" in volume:
            maps = {each["metadata"]["name"]: each["data"] for each in release.of_kind("ConfigMap")}
            return self._network.volume(path, owner, files=maps[volume["configMap"]["name"]])
        assert volume["emptyDir"] == {}
        return self._network.volume(path, owner, 0o2777)


def expand(text: str, variables: Mapping[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)
