"""The markers of every file of scenarios."""

import pytest

from support.kafka_clients import CLIENTS, needs

SCENARIOS = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600), needs(*CLIENTS)]
