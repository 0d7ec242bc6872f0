// Lets reads of one page fail with EIO, as a bad sector does. For LD_PRELOAD.
//
// The file that BAD_SECTOR_FILE names has an inode and a byte position, while the sector is bad.
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

enum { PAGE = 4096 };

static int meets_bad_page(int file, long long start, long long end) {
    FILE *description = fopen(getenv("BAD_SECTOR_FILE"), "r");
    if (description == NULL) return 0;
    long long inode, position;
    int fields = fscanf(description, "%lld %lld", &inode, &position);
    fclose(description);
    struct stat status;
    if (fields != 2 || fstat(file, &status) != 0 || (long long)status.st_ino != inode) return 0;
    long long page = position / PAGE * PAGE;
    return start < page + PAGE && page < end;
}

ssize_t preadv64v2(int file, const struct iovec *buffers, int count, off64_t start, int flags) {
    long long end = start;
    for (int each = 0; each < count; each++) end += buffers[each].iov_len;
    if (!meets_bad_page(file, start, end)) {
        return syscall(SYS_preadv2, file, buffers, count, start, 0L, flags);
    }
    errno = flags & RWF_NOWAIT ? EAGAIN : EIO;  // such a page is never in the page cache
    return -1;
}

ssize_t pread64(int file, void *buffer, size_t size, off64_t start) {
    return preadv64v2(file, &(struct iovec){buffer, size}, 1, start, 0);
}
