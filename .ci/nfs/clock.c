// Preloaded, this moves the wall clock of Rust and Python by SKEW seconds. libfaketime would make Python's sleeps fail.
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int code = syscall(SYS_clock_gettime, clock, time);
    if (code == 0 && clock == CLOCK_REALTIME) time->tv_sec += SKEW;
    return code;
}
