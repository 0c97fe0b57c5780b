/* Adds the seconds in /etc/clock-offset to a process's wall clock. libfaketime deadlocks with jemalloc, because it
   allocates while it starts. */
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME) {
        char offset[32] = {0};
        int file = open("/etc/clock-offset", O_RDONLY | O_CLOEXEC);
        if (read(file, offset, sizeof offset - 1) > 0) time->tv_sec += atol(offset);
        close(file);
    }
    return result;
}
