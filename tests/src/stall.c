/* Syncs of one server hang while the file that NATTERJACK_STALL names exists. */
#define _GNU_SOURCE
#include <poll.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int sync_later(long call, int file) {
    const char *flag = getenv("NATTERJACK_STALL");
    while (flag && access(flag, F_OK) == 0)
        poll(0, 0, 5);
    return syscall(call, file);
}

int fsync(int file) { return sync_later(SYS_fsync, file); }

int fdatasync(int file) { return sync_later(SYS_fdatasync, file); }
