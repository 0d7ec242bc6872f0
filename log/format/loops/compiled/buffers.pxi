# Reads and writes bytes for the compiled loops, which include this file. No other file may use an
# address of bytes: each function here checks its bounds first.

cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBUF_WRITABLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.mem cimport PyMem_Free, PyMem_Realloc
from cpython.object cimport Py_TYPE
from cpython.tuple cimport PyTuple_Check, PyTuple_GET_ITEM, PyTuple_GET_SIZE
from cpython.unicode cimport PyUnicode_AsUTF8AndSize, PyUnicode_DecodeUTF8
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memchr, memcmp, memcpy

from fastcrc.crc32 import iscsi as library_crc32c

cdef extern from *:
    """
    #define quorumlog_new_tuple(kind, arguments) \
        PyTuple_Type.tp_new((PyTypeObject *) (kind), (arguments), NULL)
    """
    object quorumlog_new_tuple(type kind, tuple arguments)
    bint PyObject_IS_GC(object)
    bint PyObject_GC_IsTracked(object)
    void PyObject_GC_UnTrack(void*)

cdef enum:
    MAX_SIZE_BYTES = 4  # of a varint that is a size: enough for 256 MiB
    MAX_VARINT_BYTES = 9  # 63 bits, so that no number is negative
    MAX_WRITER_BYTES = 1 << 30


class Unusual(Exception):
    """The input is invalid, or has a rare form. The loop leaves it to its plain twin."""


# -- reading ---------------------------------------------------------------------------------------

cdef struct Reader:
    # The bytes `[at, end)` of an object, which the user must keep alive. A copy reads on its own.
    const uint8_t* data
    Py_ssize_t at
    Py_ssize_t end


cdef inline Reader reader_of(bytes data) except *:
    cdef Py_ssize_t size = len(data)  # which refuses None
    return Reader(<const uint8_t*> PyBytes_AS_STRING(data), 0, size)


cdef inline Reader reader_of_text(str text) except *:
    """Reads the UTF-8, which the str keeps. Raises UnicodeEncodeError, and TypeError for None."""
    cdef Py_ssize_t size
    cdef const char* data = PyUnicode_AsUTF8AndSize(text, &size)
    return Reader(<const uint8_t*> data, 0, size)


@cython.final
@cython.internal
cdef class Source:
    """Holds any contiguous buffer, such as a memoryview, for as long as it is read."""

    cdef Py_buffer view

    def __cinit__(self, data):
        PyObject_GetBuffer(data, &self.view, PyBUF_SIMPLE)

    def __dealloc__(self):
        PyBuffer_Release(&self.view)

    cdef inline Reader reader(self) noexcept:
        return Reader(<const uint8_t*> self.view.buf, 0, self.view.len)


cdef inline Py_ssize_t size_of(Reader reader) noexcept:
    return reader.end - reader.at


cdef inline bint has_more(Reader reader) noexcept:
    return reader.at < reader.end


cdef inline int take_byte(Reader* reader) except -1:
    if reader.at >= reader.end:
        raise Unusual
    reader.at += 1
    return reader.data[reader.at - 1]


cdef inline int64_t take_varint(Reader* reader, int max_bytes) except -1:
    cdef int64_t number = 0, byte
    cdef int count
    for count in range(min(max_bytes, MAX_VARINT_BYTES)):
        byte = take_byte(reader)
        number |= (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return number
    raise Unusual


cdef inline int take_part(Reader* reader, int64_t size, Reader* part) except -1:
    """Let `part` read the next `size` bytes."""
    if size < 0 or size > reader.end - reader.at:
        raise Unusual
    cdef Reader taken = Reader(reader.data, reader.at, reader.at + size)
    reader.at += size
    part[0] = taken
    return 0


cdef inline int take_sized(Reader* reader, Reader* part) except -1:
    """Let `part` read the content of a protobuf field, whose tag was taken."""
    return take_part(reader, take_varint(reader, MAX_SIZE_BYTES), part)


cdef inline int64_t signed_of(int64_t zigzag) noexcept:
    return (zigzag >> 1) ^ -(zigzag & 1)


cdef inline bytes bytes_of(Reader reader):
    return PyBytes_FromStringAndSize(<const char*> reader.data + reader.at, size_of(reader))


cdef inline str text_of(Reader reader):
    try:
        return PyUnicode_DecodeUTF8(<const char*> reader.data + reader.at, size_of(reader), NULL)
    except UnicodeDecodeError:
        raise Unusual from None


cdef inline int check_text(Reader reader) except -1:
    """Raise Unusual unless the bytes are UTF-8."""
    cdef uint8_t bits = 0
    cdef Py_ssize_t at
    for at in range(reader.at, reader.end):
        bits |= reader.data[at]
    if bits > 0x7F:
        text_of(reader)
    return 0


cdef inline bint are_equal(Reader one, Reader other) noexcept:
    if size_of(one) != size_of(other):
        return False
    return not has_more(one) or not memcmp(one.data + one.at, other.data + other.at, size_of(one))


cdef inline uint64_t little_endian_at(Reader reader, Py_ssize_t at, int size) except? 0xBAD:
    """The number in `size` bytes, up to 8, that begin `at` bytes after the reader's position."""
    cdef uint64_t number = 0
    cdef int count
    if not (0 <= size <= 8 and 0 <= at <= size_of(reader) - size):
        raise Unusual
    for count in range(size):
        number |= <uint64_t> reader.data[reader.at + at + count] << 8 * count
    return number


# -- checksums -------------------------------------------------------------------------------------

cdef extern from *:
    """
    #if defined(__x86_64__) && defined(__GNUC__) && (defined(__linux__) || defined(__APPLE__))
    #define quorumlog_has_crc32c() __builtin_cpu_supports("sse4.2")
    __attribute__((target("sse4.2"), unused))
    static uint32_t quorumlog_crc32c(const uint8_t *data, Py_ssize_t size) {
        uint64_t crc = 0xFFFFFFFF, word;
        for (; size >= 8; data += 8, size -= 8) {
            memcpy(&word, data, 8);
            crc = __builtin_ia32_crc32di(crc, word);
        }
        for (; size > 0; data++, size--)
            crc = __builtin_ia32_crc32qi((uint32_t) crc, *data);
        return ~(uint32_t) crc;
    }
    #else
    #define quorumlog_has_crc32c() 0
    #define quorumlog_crc32c(data, size) 0
    #endif
    """
    bint quorumlog_has_crc32c()
    unsigned int quorumlog_crc32c(const uint8_t* data, Py_ssize_t size)

cdef extern from "Python.h":
    object PyMemoryView_FromMemory(char* data, Py_ssize_t size, int flags)
    int PyBUF_READ

cdef enum:
    MAX_INLINE_CRC_BYTES = 2048  # above this, the wider instructions of fastcrc pay for its call


cdef inline int64_t crc32c_of(Reader reader) except -1:
    if not has_more(reader):
        return 0
    cdef const uint8_t* data = reader.data + reader.at
    if size_of(reader) <= MAX_INLINE_CRC_BYTES and quorumlog_has_crc32c():
        return quorumlog_crc32c(data, size_of(reader))
    # A copy, or a view of the owner, would be slower. The library does not keep this view.
    return library_crc32c(PyMemoryView_FromMemory(<char*> data, size_of(reader), PyBUF_READ))


# -- writing ---------------------------------------------------------------------------------------

cdef inline uint64_t zigzag_of(int64_t number) noexcept:
    return (<uint64_t> number << 1) ^ <uint64_t> (number >> 63)


cdef inline int varint_size(uint64_t number) noexcept:
    cdef int size = 1
    while number > 0x7F:
        number >>= 7
        size += 1
    return size


@cython.final
@cython.internal
cdef class Writer:
    """Collects bytes, and grows as needed."""

    cdef uint8_t* data
    cdef Py_ssize_t size
    cdef Py_ssize_t capacity

    def __dealloc__(self):
        PyMem_Free(self.data)

    cdef inline int reserve(self, Py_ssize_t size) except -1:
        """Make room for `size` further bytes."""
        return self.grow(size) if size > self.capacity - self.size else 0

    cdef int grow(self, Py_ssize_t size) except -1:
        if size > MAX_WRITER_BYTES - self.size:
            raise Unusual
        cdef Py_ssize_t capacity = max(self.size + size, 2 * self.capacity, 256)
        cdef void* grown = PyMem_Realloc(self.data, capacity)
        if grown == NULL:
            raise MemoryError
        self.data, self.capacity = <uint8_t*> grown, capacity
        return 0

    cdef inline int put_byte(self, uint8_t byte) except -1:
        self.reserve(1)
        self.data[self.size] = byte
        self.size += 1
        return 0

    cdef inline int put_varint(self, uint64_t number) except -1:
        while number > 0x7F:
            self.put_byte(number & 0x7F | 0x80)
            number >>= 7
        return self.put_byte(number)

    cdef inline int put(self, Reader reader) except -1:
        if has_more(reader):
            self.reserve(size_of(reader))
            memcpy(self.data + self.size, reader.data + reader.at, size_of(reader))
            self.size += size_of(reader)
        return 0

    cdef inline int put_written(self, Writer other) except -1:
        self.reserve(other.size)  # first, because `other` may be this one
        return self.put(Reader(other.data, 0, other.size))

    cdef inline void clear(self) noexcept:
        self.size = 0

    cdef inline int put_big_endian(self, int64_t number, int size) except -1:
        """The lowest `size` bytes of `number`, up to 8."""
        cdef int count
        if not 0 <= size <= 8:
            raise Unusual
        self.reserve(size)
        for count in range(size):
            self.data[self.size + count] = number >> 8 * (size - 1 - count) & 0xFF
        self.size += size
        return 0

    cdef inline Reader reader(self) noexcept:
        """It is valid only until the next write."""
        return Reader(self.data, 0, self.size)

    cdef inline bytes result(self):
        return PyBytes_FromStringAndSize(<const char*> self.data, self.size)


# -- numbers of a fixed size, and sorted names -----------------------------------------------------

cdef inline Reader part_of(Reader reader, uint64_t begin, uint64_t end) except *:
    """The bytes `[begin, end)` of those that `reader` has left."""
    if not begin <= end <= <uint64_t> size_of(reader):
        raise Unusual
    return Reader(reader.data, reader.at + begin, reader.at + end)


cdef inline uint64_t native_at(Reader reader, uint64_t at, int size) except? 0:
    """The number of 4 or else 8 bytes at `at`, in the byte order of the machine."""
    cdef Reader part = part_of(reader, at, at + (4 if size == 4 else 8))
    cdef uint32_t narrow
    cdef uint64_t wide
    if size == 4:
        memcpy(&narrow, part.data + part.at, 4)
        return narrow
    memcpy(&wide, part.data + part.at, 8)
    return wide


cdef inline int put_native(Writer out, uint64_t number, int size) except -1:
    """The reverse of `native_at`."""
    cdef uint32_t narrow = <uint32_t> number
    if size != 4:
        return out.put(Reader(<const uint8_t*> &number, 0, 8))
    if narrow != number:
        raise OverflowError
    return out.put(Reader(<const uint8_t*> &narrow, 0, 4))


cdef inline int take_terminated(Reader* reader, Reader* part) except -1:
    """Let `part` read up to the next zero byte, and skip that."""
    cdef const uint8_t* begin = reader.data + reader.at
    cdef const uint8_t* zero = <const uint8_t*> memchr(begin, 0, size_of(reader[0]))
    if zero == NULL:
        raise Unusual
    take_part(reader, zero - begin, part)
    return take_byte(reader)


cdef inline int compare(Reader one, Reader other) noexcept:
    """Negative, 0 or positive, as Python orders bytes."""
    cdef Py_ssize_t size = min(size_of(one), size_of(other))
    cdef int order = memcmp(one.data + one.at, other.data + other.at, size) if size else 0
    return order or (size_of(one) > size) - (size_of(other) > size)


cdef inline int set_bits(words, uint64_t number, uint64_t bits) except -1:
    """As `words[number] |= bits`, for a buffer with numbers of 8 bytes."""
    cdef Py_buffer view
    cdef uint64_t word
    PyObject_GetBuffer(words, &view, PyBUF_WRITABLE)
    try:
        if number >= <uint64_t> view.len // 8:
            raise IndexError(number)
        memcpy(&word, <uint8_t*> view.buf + 8 * number, 8)
        word |= bits
        memcpy(<uint8_t*> view.buf + 8 * number, &word, 8)
    finally:
        PyBuffer_Release(&view)
    return 0


# -- objects ---------------------------------------------------------------------------------------

cdef inline object new_tuple(type kind, tuple items):
    """As `tuple.__new__(kind, items)`: a named tuple, without the Python code of its class."""
    if kind is None or not issubclass(kind, tuple):
        raise TypeError(f"{kind!r} is not a subclass of tuple")
    return quorumlog_new_tuple(kind, (items,))


cdef inline object untracked(items):
    """Hide a new tuple from the garbage collector, unless it can be part of a cycle. Python does so
    itself for plain tuples, but many named ones that live for a while cause full collections."""
    cdef Py_ssize_t number
    if not PyTuple_Check(items) or Py_TYPE(items).tp_dictoffset:
        return items
    for number in range(PyTuple_GET_SIZE(items)):
        item = <object> PyTuple_GET_ITEM(items, number)
        if PyObject_IS_GC(item) and (not PyTuple_Check(item) or PyObject_GC_IsTracked(item)):
            return items
    PyObject_GC_UnTrack(<void*> items)
    return items
