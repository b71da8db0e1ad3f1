// Preloaded into a server: its fsync calls block while the file $STALL_FILE exists, as on a stalled disk.
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static void stall(void) {
    const char *file = getenv("STALL_FILE");
    while (file && access(file, F_OK) == 0) usleep(20000);
}

int fsync(int fd) {
    stall();
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    stall();
    return syscall(SYS_fdatasync, fd);
}
