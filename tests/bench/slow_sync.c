/*
 * A slow disk, for one process: preloaded, it delays every call that waits for
 * the disk by 10 ms, and counts the calls as the length of a file. With
 * SLOW_SYNC_WHILE, it delays them by 250 ms while that file exists, and does not
 * return while the file is not empty.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

static int slowly(const char *name, int fd) {
    const char *cause = getenv("SLOW_SYNC_WHILE");
    const long milliseconds = !cause ? 10 : access(cause, F_OK) == 0 ? 250 : 0;
    const struct timespec delay = {0, milliseconds * 1000 * 1000};
    int (*sync)(int) = (int (*)(int))dlsym(RTLD_NEXT, name);
    const char *path = getenv("SLOW_SYNC_COUNT");
    int count = path ? open(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600) : -1;
    if (count >= 0) {
        if (write(count, "s", 1) != 1) abort();
        close(count);
    }
    struct stat file;
    do nanosleep(&delay, NULL);
    while (milliseconds && cause && stat(cause, &file) == 0 && file.st_size > 0);
    return sync(fd);
}

int fdatasync(int fd) { return slowly("fdatasync", fd); }
int fsync(int fd) { return slowly("fsync", fd); }
