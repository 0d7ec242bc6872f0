"""``python -m sim --seeds N --start S``, or ``make sim``, simulates whole clusters."""

import sys

from sim.command import main
from sim.seeds import run

if __name__ == "__main__":
    sys.exit(main(run, "sim", "Simulate whole clusters."))
