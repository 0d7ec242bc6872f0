"""The classes for threads. They run those for asyncio in the event loop of a background thread."""
