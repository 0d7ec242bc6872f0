"""Reading records that a service has written one at a time, so that each has a batch of its own.

``comparison.py`` measures consumers beside Kafka and JetStream, and ``readers.py`` all other
readers. All of them use only public interfaces, so they also run with the code of an earlier
release in ``PYTHONPATH``.
"""
