/* Syncs of one server hang while the file that NATTERJACK_STALL names exists. Each adds a byte to NATTERJACK_SYNCS. */
#define _GNU_SOURCE
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int sync_later(long call, int file) {
    const char *flag = getenv("NATTERJACK_STALL");
    const char *record = getenv("NATTERJACK_SYNCS");
    FILE *begun = record ? fopen(record, "a") : NULL;
    if (begun) {
        fputc('.', begun);
        fclose(begun);
    }
    while (flag && access(flag, F_OK) == 0)
        poll(0, 0, 5);
    return syscall(call, file);
}

int fsync(int file) { return sync_later(SYS_fsync, file); }

int fdatasync(int file) { return sync_later(SYS_fdatasync, file); }
