# What the loops over Kafka's format share. Include buffers.pxi first.

from quorumlog._base import scalars
from quorumlog.log.format.kafka import work as costs

cdef enum:
    NO_TIME = -1
    FIELDS_BYTES = 40

cdef int64_t MIN_TIME_MS = scalars.MIN_TIME_MS, MAX_TIME_MS = scalars.MAX_TIME_MS
cdef int64_t SLICE = costs.SLICE, RECORD = costs.RECORD, HEADER = costs.HEADER
cdef int64_t MAX_USUAL_HEADERS = costs.MAX_USUAL_HEADERS


cdef inline bint ends_slice(int64_t* done, int64_t cost) noexcept:
    """As `WorkMeter.ends_slice`. A loop stores `done` in its meter only if it succeeds."""
    if done[0] < SLICE - cost:
        done[0] += cost
        return False
    done[0] = 0
    return True


cdef inline uint64_t big_endian_at(Reader reader, Py_ssize_t at, int size) except? 0xBAD:
    cdef uint64_t number = 0
    cdef int count
    for count in range(size):
        number = number << 8 | little_endian_at(reader, at + count, 1)
    return number
