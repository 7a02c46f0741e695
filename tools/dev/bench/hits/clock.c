/* Preloaded into a server: its clocks are ahead by the nanoseconds in the file VIRTUAL_CLOCK. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static volatile int64_t *ahead;
static int (*real_clock)(clockid_t, struct timespec *);

__attribute__((constructor)) static void prepare(void) {
    real_clock = dlsym(RTLD_NEXT, "clock_gettime");
    ahead = mmap(NULL, 8, PROT_READ, MAP_SHARED, open(getenv("VIRTUAL_CLOCK"), O_RDONLY), 0);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    /* An allocator may ask before `prepare`, which allocates. */
    if (!ahead) return now->tv_sec = now->tv_nsec = 0;
    if (real_clock(clock, now)) return -1;
    if (clock == CLOCK_REALTIME || clock == CLOCK_MONOTONIC) {
        int64_t nanoseconds = now->tv_nsec + *ahead;
        now->tv_sec += nanoseconds / 1000000000, now->tv_nsec = nanoseconds % 1000000000;
    }
    return 0;
}

int gettimeofday(struct timeval *restrict now, void *restrict zone) {
    struct timespec exact;
    clock_gettime(CLOCK_REALTIME, &exact);
    now->tv_sec = exact.tv_sec, now->tv_usec = exact.tv_nsec / 1000;
    return 0;
}

time_t time(time_t *result) {
    struct timespec exact;
    clock_gettime(CLOCK_REALTIME, &exact);
    return result ? *result = exact.tv_sec : exact.tv_sec;
}
