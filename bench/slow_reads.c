// Delays reads that miss the page cache while the file that SLOW_DISK_FILE names exists. For
// LD_PRELOAD.
//
// A process transfers the missing pages of one read after the other, at BYTES_PER_S. A read returns
// DELAY_NS after its transfer, so the delays of several threads overlap. The compiler's command line
// defines both numbers.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/param.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum { SECOND_NS = 1000000000, WINDOW_PAGES = 1024 };

static pthread_mutex_t transfers_lock = PTHREAD_MUTEX_INITIALIZER;
static int64_t busy_until_ns;

// It asks with mincore, because even a read with RWF_NOWAIT would begin to load the pages.
static int64_t missing_bytes(int file, int64_t start, int64_t end) {
    struct stat status;
    if (start < 0 || start == end || fstat(file, &status) != 0) return 0;
    int64_t page = getpagesize(), missing = 0;
    end = MIN(end, status.st_size);
    for (int64_t at = start / page * page; MAX(at, start) < end; at += WINDOW_PAGES * page) {
        int64_t length = MIN(end - at, WINDOW_PAGES * page);
        unsigned char resident[WINDOW_PAGES];
        void *window = mmap(NULL, length, PROT_NONE, MAP_SHARED, file, at);
        if (window == MAP_FAILED) break;
        if (mincore(window, length, resident) == 0) {
            for (int each = 0; each * page < length; each++) missing += page * !(resident[each] & 1);
        }
        munmap(window, length);
    }
    return missing;
}

// Returns when the read ends.
static struct timespec queue_transfer(int64_t bytes) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    int64_t now_ns = (int64_t)now.tv_sec * SECOND_NS + now.tv_nsec;
    pthread_mutex_lock(&transfers_lock);
    busy_until_ns = MAX(busy_until_ns, now_ns) + bytes * SECOND_NS / BYTES_PER_S;
    int64_t end_ns = busy_until_ns + DELAY_NS;
    pthread_mutex_unlock(&transfers_lock);
    return (struct timespec){.tv_sec = end_ns / SECOND_NS, .tv_nsec = end_ns % SECOND_NS};
}

ssize_t preadv64v2(int file, const struct iovec *buffers, int count, off64_t start, int flags) {
    int64_t end = start;
    for (int each = 0; each < count; each++) end += buffers[each].iov_len;
    int is_slow = access(getenv("SLOW_DISK_FILE"), F_OK) == 0;
    int64_t missing = is_slow ? missing_bytes(file, start, end) : 0;
    if (missing == 0) return syscall(SYS_preadv2, file, buffers, count, start, 0L, flags);
    if (flags & RWF_NOWAIT) {
        errno = EAGAIN;
        return -1;
    }
    // The kernel's read-ahead would load the next pages at the speed of the real disk.
    posix_fadvise(file, 0, 0, POSIX_FADV_RANDOM);
    struct timespec done = queue_transfer(missing);
    ssize_t result = syscall(SYS_preadv2, file, buffers, count, start, 0L, flags);
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &done, NULL) == EINTR) continue;
    return result;
}

ssize_t pread64(int file, void *buffer, size_t size, off64_t start) {
    return preadv64v2(file, &(struct iovec){buffer, size}, 1, start, 0);
}
