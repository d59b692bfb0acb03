/*
 * A disk that hangs, for one process: preloaded, it holds up calls while the
 * file that HANG_WHILE names exists. That file has "r" for reads or "w" for
 * writes and syncs, and then a part of the paths that hang.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

static int hangs(char kind, int fd) {
    const char *cause = getenv("HANG_WHILE");
    char rule[256] = {0}, link[64], path[4096] = {0};
    if (!cause || access(cause, F_OK) != 0) return 0;
    int file = open(cause, O_RDONLY | O_CLOEXEC);
    if (file < 0) return 0;
    ssize_t length = read(file, rule, sizeof rule - 1);
    close(file);
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return length > 1 && rule[0] == kind && readlink(link, path, sizeof path - 1) > 0 &&
           strstr(path, rule + 1);
}

static void hold(char kind, int fd) {
    const struct timespec pause = {0, 20 * 1000 * 1000};
    while (hangs(kind, fd)) nanosleep(&pause, NULL);
}

ssize_t write(int fd, const void *bytes, size_t count) {
    hold('w', fd);
    return syscall(SYS_write, fd, bytes, count);
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    hold('w', fd);
    return syscall(SYS_writev, fd, parts, count);
}

int fsync(int fd) {
    hold('w', fd);
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    hold('w', fd);
    return syscall(SYS_fdatasync, fd);
}

ssize_t pread(int fd, void *bytes, size_t count, off_t at) {
    hold('r', fd);
    return syscall(SYS_pread64, fd, bytes, count, at);
}

ssize_t pread64(int fd, void *bytes, size_t count, off64_t at) {
    return pread(fd, bytes, count, at);
}
