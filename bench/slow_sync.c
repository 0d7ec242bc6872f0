// Delays fsync and fdatasync while the file that SLOW_DISK_FILE names exists. For LD_PRELOAD.
//
// The calls of a process get turns that are at least GAP_NS apart. Each call sleeps until DELAY_NS
// after its turn, and then syncs. The compiler's command line defines both numbers.
#include <errno.h>
#include <pthread.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { SECOND_NS = 1000000000 };

static pthread_mutex_t turns_lock = PTHREAD_MUTEX_INITIALIZER;
static int64_t next_turn_ns;

static int64_t take_turn(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    int64_t turn_ns = (int64_t)now.tv_sec * SECOND_NS + now.tv_nsec;
    pthread_mutex_lock(&turns_lock);
    if (turn_ns < next_turn_ns) turn_ns = next_turn_ns;
    next_turn_ns = turn_ns + GAP_NS;
    pthread_mutex_unlock(&turns_lock);
    return turn_ns;
}

static int delayed(long call, int file) {
    if (access(getenv("SLOW_DISK_FILE"), F_OK) == 0) {
        int64_t end_ns = take_turn() + DELAY_NS;
        struct timespec end = {.tv_sec = end_ns / SECOND_NS, .tv_nsec = end_ns % SECOND_NS};
        while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, NULL) == EINTR) continue;
    }
    return syscall(call, file);
}

int fsync(int file) { return delayed(SYS_fsync, file); }

int fdatasync(int file) { return delayed(SYS_fdatasync, file); }
