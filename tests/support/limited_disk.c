// Runs a program on file systems that lack features, as network shares and FUSE mounts do.
// A seccomp filter is used because the program makes some system calls without the C library.
//
// fallocate, hard links and renameat2 with flags fail everywhere. Directories whose path begins
// with LIMITED_BELOW cannot be synced.
#define _GNU_SOURCE
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define LOAD(field) BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, field))
#define UNLESS_SKIP(value, count) BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, value, 0, count)
#define FAIL(error) BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | error)
#define ALLOW BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW)

__attribute__((constructor)) static void limit(void) {
    struct sock_filter rules[] = {
        LOAD(nr),
        UNLESS_SKIP(SYS_fallocate, 1), FAIL(EOPNOTSUPP),
        UNLESS_SKIP(SYS_linkat, 1), FAIL(EPERM),
        UNLESS_SKIP(SYS_renameat2, 2), LOAD(args[4]), UNLESS_SKIP(0, 1), ALLOW, FAIL(EINVAL),
    };
    struct sock_fprog program = {sizeof rules / sizeof *rules, rules};
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) || prctl(PR_SET_SECCOMP, 2, &program)) abort();
}

int fsync(int file) {
    const char *below = getenv("LIMITED_BELOW");
    char link[32], path[4096] = "";
    struct stat found;
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (below && fstat(file, &found) == 0 && S_ISDIR(found.st_mode) &&
        readlink(link, path, sizeof path - 1) > 0 && strncmp(path, below, strlen(below)) == 0) {
        errno = EINVAL;
        return -1;
    }
    return syscall(SYS_fsync, file);
}
