"""From a record to its acknowledgement: batches, their order, and the streams to leaders."""
