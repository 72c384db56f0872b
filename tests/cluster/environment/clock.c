/* The clock of one server, put forward or back by the seconds in the file that NATTERJACK_CLOCK names. Time that only passes stays as it is. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>

static volatile const long *offset;
static int (*passed_on)(clockid_t, struct timespec *);

__attribute__((constructor)) static void begin(void) {
    const char *path = getenv("NATTERJACK_CLOCK");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    void *page = file < 0 ? MAP_FAILED : mmap(0, sizeof(long), PROT_READ, MAP_SHARED, file, 0);
    passed_on = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    offset = page == MAP_FAILED ? 0 : page;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (!passed_on)
        begin();
    int status = passed_on(clock, time);
    if (!status && clock == CLOCK_REALTIME && offset)
        time->tv_sec += *offset;
    return status;
}
