// Preloaded into a server: its fsync calls block while the file $STALL_FILE exists, as on a stalled disk.
#include <netinet/in.h>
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

// Each of Strimzi's pods has the port 12181 on its own loopback interface. Here, each server gets any free port.
int bind(int fd, const struct sockaddr *address, socklen_t length) {
    struct sockaddr_in any = *(const struct sockaddr_in *)address;
    if (any.sin_family != AF_INET || any.sin_port != htons(12181)) return syscall(SYS_bind, fd, address, length);
    any.sin_port = 0;
    return syscall(SYS_bind, fd, &any, length);
}
