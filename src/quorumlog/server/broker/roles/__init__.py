"""The calls of the broker, in one class for each role. A user's annotation names the role it needs.

    MetadataBroker        the metadata, and proposals to change it
      StatusBroker        the nodes of the cluster and their reports
      ReplicaBroker       this node's replica of a partition
        ReadBroker        fetches and offsets
        WriteBroker       appends, keyed records, fencing tokens and checkpoints
        AdminBroker       what operators do to replicas; also a StatusBroker

A role owns its state, and uses only the roles that it extends. ``Broker`` extends all of them, so a
node has one object, and no call is forwarded. All methods must be called in the node's event loop,
except ``read_key_now``. A call with a ``topic_id`` raises TopicRecreated and changes nothing if
another topic has the name now.

In this package, *group* means a Raft group. Further terms:

- A ``Draft`` is a batch of records that has no offsets yet.
- The *high watermark* is the offset after the last committed record.
- The stable offset is where readers stop: at the first open transaction of Kafka, or else at the
  high watermark (``partition/uploaded.py``). Clients get it in the field ``high_watermark``.
- A *read barrier* confirms with a majority that this node still leads. Without it, a deposed leader
  could answer from an old state.
"""
