/* Injects slow and failing fsyncs. The nemesis compiles this file and preloads it into tidemarkd.
 *
 * SYNC_SHIM_FILE names a control file that is mapped and shared with the nemesis. It holds 64-bit words in native
 * byte order:
 *
 *   0 calls      output: number of fsync and fdatasync calls
 *   1 fail_from  the first call to fail with EIO; 0 = none
 *   2 fail_count number of calls to fail
 *   3 slow_from  the first call to delay; 0 = none
 *   4 slow_count number of calls to delay
 *   5 slow_us    the delay in microseconds
 *   6 failed     output: calls failed
 *   7 slowed     output: calls delayed
 *
 * A failed call syncs nothing, as when the device rejects the write.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

enum { CALLS, FAIL_FROM, FAIL_COUNT, SLOW_FROM, SLOW_COUNT, SLOW_US, FAILED, SLOWED, NUMBERS };

static volatile uint64_t *shared;

[[gnu::constructor]] static void attach() {
    const char *path = getenv("SYNC_SHIM_FILE");
    if (!path) return;
    int fd = open(path, O_RDWR | O_CLOEXEC);
    if (fd < 0) return;
    void *map = mmap(nullptr, NUMBERS * sizeof(uint64_t), PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
    if (map != MAP_FAILED) shared = map;
}

/* Counts and possibly delays a call. Returns true if it must fail. */
static bool inject() {
    if (!shared) return false;
    uint64_t call = __atomic_add_fetch(&shared[CALLS], 1, __ATOMIC_RELAXED);
    uint64_t from = shared[SLOW_FROM];
    if (from && call >= from && call - from < shared[SLOW_COUNT]) {
        uint64_t us = shared[SLOW_US];
        struct timespec pause = {(time_t)(us / 1000000), (long)(us % 1000000) * 1000};
        __atomic_add_fetch(&shared[SLOWED], 1, __ATOMIC_RELAXED);
        nanosleep(&pause, nullptr);
    }
    from = shared[FAIL_FROM];
    if (from && call >= from && call - from < shared[FAIL_COUNT]) {
        __atomic_add_fetch(&shared[FAILED], 1, __ATOMIC_RELAXED);
        return true;
    }
    return false;
}

typedef int (*sync_call)(int);

static int forward(const char *name, int fd) {
    if (inject()) {
        errno = EIO;
        return -1;
    }
    sync_call next = (sync_call)dlsym(RTLD_NEXT, name);
    return next(fd);
}

int fdatasync(int fd) { return forward("fdatasync", fd); }
int fsync(int fd) { return forward("fsync", fd); }
