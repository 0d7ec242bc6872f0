"""Calls the handlers of programs, for the ``work`` of consumers, subscriptions and queues."""
