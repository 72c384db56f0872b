/* Each sync of a server takes NATTERJACK_SYNC_DELAY_MS longer. */
#define _GNU_SOURCE
#include <poll.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int sync_late(long call, int file) {
    poll(0, 0, atoi(getenv("NATTERJACK_SYNC_DELAY_MS")));
    return syscall(call, file);
}

int fsync(int file) { return sync_late(SYS_fsync, file); }

int fdatasync(int file) { return sync_late(SYS_fdatasync, file); }
