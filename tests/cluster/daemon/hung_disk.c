/* Preloaded into a process: every sync waits while the file that HUNG_DISK names exists. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int sync_when_free(long call, int fd) {
    while (access(getenv("HUNG_DISK"), F_OK) == 0) {
        usleep(10000);
    }
    return (int)syscall(call, fd);
}

int fsync(int fd) { return sync_when_free(SYS_fsync, fd); }
int fdatasync(int fd) { return sync_when_free(SYS_fdatasync, fd); }
