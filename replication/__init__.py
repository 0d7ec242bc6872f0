"""Raft: keeps the replicas of a log on several nodes equal. README.md is a guide to the code."""
