"""Copies a label of this pod's machine into a file. It runs in an init container, because
Kubernetes before 1.35 shows a pod no label of its machine."""

import http.client
import json
import os
import ssl
import sys
from pathlib import Path


def main(label: str, account: Path, target: Path) -> None:
    machine = os.environ["NODE_NAME"]
    context = ssl.create_default_context(cafile=account / "ca.crt")
    # Python 3.13 also demands key identifiers, which the authorities of older clusters lack. The
    # certificate and the host name are still verified.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    connection = http.client.HTTPSConnection(
        os.environ["KUBERNETES_SERVICE_HOST"],
        int(os.environ["KUBERNETES_SERVICE_PORT"]),
        timeout=30,
        context=context,
    )
    token = (account / "token").read_text("ascii").strip()
    connection.request(
        "GET", f"/api/v1/nodes/{machine}", headers={"Authorization": f"Bearer {token}"}
    )
    response = connection.getresponse()
    if response.status != http.client.OK:
        sys.exit(f"cannot read the machine {machine}: {response.read().decode()}")
    rack = json.load(response)["metadata"].get("labels", {}).get(label)
    if not rack:
        sys.exit(f"the machine {machine} has no label {label}: add it, or change rackLabel")
    target.write_text(rack, "ascii")


main(sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3]))
