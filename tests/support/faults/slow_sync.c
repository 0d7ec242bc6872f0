// Delays fsync and fdatasync while the file that SLOW_SYNC_FILE names exists. For LD_PRELOAD.
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { DELAY_US = 500000 };

static int delayed(long call, int file) {
    if (access(getenv("SLOW_SYNC_FILE"), F_OK) == 0) usleep(DELAY_US);
    return syscall(call, file);
}

int fsync(int file) { return delayed(SYS_fsync, file); }

int fdatasync(int file) { return delayed(SYS_fdatasync, file); }
