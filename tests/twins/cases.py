"""The cases of all loops. Each subject has a module of its name here, with a list `CASES`."""

from importlib import import_module

from quorumlog.log.format.loops import SUBJECTS

CASES = [case for subject in SUBJECTS for case in import_module(f"twins.{subject}").CASES]
