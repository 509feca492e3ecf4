/* Changes the speed of the clocks in a process that preloads this library.
 *
 * RAW_CLOCK_PERCENT says by how much CLOCK_MONOTONIC_RAW is fast, and OTHER_CLOCKS_PERCENT says the
 * same for the others. Both can be negative. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <linux/futex.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>

#define SECOND INT64_C(1000000000)

static int (*real_clock_gettime)(clockid_t, struct timespec *);
static long (*real_syscall)(long, ...);
static int64_t start;
static int raw_percent;
static int other_percent;

static int64_t to_ns(struct timespec time) {
    return time.tv_sec * SECOND + time.tv_nsec;
}

static struct timespec from_ns(int64_t ns) {
    return (struct timespec){.tv_sec = ns / SECOND, .tv_nsec = ns % SECOND};
}

static int64_t real_monotonic(void) {
    struct timespec time;
    real_clock_gettime(CLOCK_MONOTONIC, &time);
    return to_ns(time);
}

__attribute__((constructor)) static void set_up(void) {
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_syscall = dlsym(RTLD_NEXT, "syscall");
    start = real_monotonic();
    raw_percent = atoi(getenv("RAW_CLOCK_PERCENT"));
    other_percent = atoi(getenv("OTHER_CLOCKS_PERCENT"));
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (real_clock_gettime(clock, time) != 0) {
        return -1;
    }
    /* With a second reading, a slow monotonic clock could go back. */
    int64_t age = (clock == CLOCK_MONOTONIC ? to_ns(*time) : real_monotonic()) - start;
    int percent = clock == CLOCK_MONOTONIC_RAW ? raw_percent : other_percent;
    *time = from_ns(to_ns(*time) + age * percent / 100);
    return 0;
}

/* Rust's threads wait until a time of the monotonic clock. The kernel needs its own time. */
long syscall(long number, long first, long operation, long third, struct timespec *until,
             long fifth, long sixth) {
    struct timespec real_until;
    int is_wait = number == SYS_futex && ((int)operation & ~FUTEX_PRIVATE_FLAG) == FUTEX_WAIT_BITSET;
    if (is_wait && until != NULL && until->tv_sec < INT32_MAX) {
        real_until = from_ns(start + (to_ns(*until) - start) / (100 + other_percent) * 100);
        until = &real_until;
    }
    return real_syscall(number, first, operation, third, until, fifth, sixth);
}
