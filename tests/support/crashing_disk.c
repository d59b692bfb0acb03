// Kills a program before its Nth step on the disk: a sync, a rename, or the creation or removal of
// a directory or a name. A seccomp filter is used because the program makes some system calls
// without the C library.
//
// Steps count while the file CRASH_STEPS exists. Each appends a character to it: x for an exchange
// of two names, a dot for any other. CRASH_AT is N.
//
// With CRASH_IN_SEGMENTS, the steps are those on the segments of the raft log, from the next new
// segment on: a for an allocation, z for a page of zeros, s for a sync, r for a rename. Of equal
// steps in a row, the first two count.
//
// With CRASH_SOCKET, each sync, rename and unlink that counts is first reported to that socket:
// s, r or u, and a path in /proc that names the file. The call goes on once the test has hung up.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <unistd.h>

#define STEP(call) \
    BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, call, 0, 1), \
    BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF)

static int listener;
static const char *steps, *socket_name;
static long fatal;
static int in_segments;

// Returns the character of a step, or 0 if it does not count.
static char any_step(const struct seccomp_data *call) {
    if (call->nr == SYS_fallocate || call->nr == SYS_pwrite64) return 0;
    return call->nr == SYS_renameat2 && call->args[4] & RENAME_EXCHANGE ? 'x' : '.';
}

static char segment_step(const struct seccomp_data *call) {
    static char earlier[2];
    char link[32], target[4096] = {0}, step = 0;
    const char *path = target;
    switch (call->nr) {
    case SYS_fallocate: step = 'a'; break;
    case SYS_pwrite64: step = 'z'; break;
    case SYS_fsync: case SYS_fdatasync: step = 's'; break;
#ifdef SYS_rename
    case SYS_rename: step = 'r', path = (const char *)call->args[0]; break;
#endif
#ifdef SYS_renameat
    case SYS_renameat:
#endif
    case SYS_renameat2: step = 'r', path = (const char *)call->args[1]; break;
    default: return 0;
    }
    snprintf(link, sizeof link, "/proc/self/fd/%d", (int)call->args[0]);
    if (step != 'r' && readlink(link, target, sizeof target - 1) < 0) return 0;
    const char *name = strrchr(path, '/') ? strrchr(path, '/') + 1 : path;
    if (!earlier[0] && strcmp(name, "segment.new")) return 0;
    if (strncmp(name, "segment", 7) && strcmp(name, "log")) return 0;
    if (step == earlier[0] && step == earlier[1]) return 0;
    earlier[1] = earlier[0];
    return earlier[0] = step;
}

static void send_and_wait(char kind, int file) {
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    strncpy(address.sun_path, socket_name, sizeof address.sun_path - 1);
    int test = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    if (connect(test, (struct sockaddr *)&address, sizeof address)) abort();

    dprintf(test, "%c/proc/%d/fd/%d\n", kind, getpid(), file);
    while (read(test, &kind, 1) < 0 && errno == EINTR) {}
    close(test);
}

static void report_name(char kind, int directory, const char *path) {
    int file = openat(directory, path, O_PATH | O_NOFOLLOW | O_CLOEXEC);
    if (file < 0) return;
    send_and_wait(kind, file);
    close(file);
}

static void report(const struct seccomp_data *call) {
    switch (call->nr) {
    case SYS_fsync: case SYS_fdatasync: send_and_wait('s', call->args[0]); break;
#ifdef SYS_rename
    case SYS_rename: report_name('r', AT_FDCWD, (const char *)call->args[0]); break;
    case SYS_unlink: report_name('u', AT_FDCWD, (const char *)call->args[0]); break;
#endif
#ifdef SYS_renameat
    case SYS_renameat:
#endif
    case SYS_renameat2: report_name('r', call->args[0], (const char *)call->args[1]); break;
    case SYS_unlinkat: report_name('u', call->args[0], (const char *)call->args[1]); break;
    }
}

static void record(const struct seccomp_data *call) {
    int file = open(steps, O_WRONLY | O_APPEND | O_CLOEXEC);
    if (file < 0) return;
    char step = in_segments ? segment_step(call) : any_step(call);
    if (step && write(file, &step, 1) != 1) abort();
    if (step && lseek(file, 0, SEEK_CUR) == fatal) kill(getpid(), SIGKILL);
    close(file);
    if (socket_name) report(call);
}

// The thread that makes a step waits until this one lets it continue.
static void *supervise(void *unused) {
    for (;;) {
        struct seccomp_notif request = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &request)) {
            if (errno == EINTR || errno == ENOENT) continue;
            abort();
        }
        record(&request.data);
        struct seccomp_notif_resp response = {request.id, 0, 0, SECCOMP_USER_NOTIF_FLAG_CONTINUE};
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response);
    }
    return unused;
}

__attribute__((constructor)) static void start(void) {
    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        STEP(SYS_fsync), STEP(SYS_fdatasync), STEP(SYS_syncfs), STEP(SYS_renameat2),
        STEP(SYS_unlinkat), STEP(SYS_mkdirat), STEP(SYS_linkat),
        STEP(SYS_fallocate), STEP(SYS_pwrite64),
#ifdef SYS_renameat
        STEP(SYS_renameat),
#endif
#ifdef SYS_rename
        STEP(SYS_rename), STEP(SYS_unlink), STEP(SYS_mkdir), STEP(SYS_rmdir), STEP(SYS_link),
#endif
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog program = {sizeof rules / sizeof *rules, rules};
    const char *at = getenv("CRASH_AT");
    steps = getenv("CRASH_STEPS");
    if (!at || !steps || prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)) abort();
    fatal = atol(at);
    socket_name = getenv("CRASH_SOCKET");
    in_segments = getenv("CRASH_IN_SEGMENTS") != NULL;
    listener =
        syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER, &program);
    pthread_t thread;
    if (listener < 0 || pthread_create(&thread, NULL, supervise, NULL)) {
        perror("cannot supervise system calls");
        abort();
    }
}
