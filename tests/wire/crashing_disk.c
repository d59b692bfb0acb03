// Kills a program before its Nth step on the disk: a sync, a rename, or the creation or removal of
// a directory or a name. A seccomp filter is used because the program makes some system calls
// without the C library.
//
// Steps count while the file CRASH_STEPS exists. Each appends a character to it: x for an exchange
// of two names, a dot for any other. CRASH_AT is N.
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
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

#define STEP(call) \
    BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, call, 0, 1), \
    BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF)

static int listener;
static const char *steps;
static long fatal;

static void record(const struct seccomp_data *call) {
    int file = open(steps, O_WRONLY | O_APPEND | O_CLOEXEC);
    if (file < 0) return;
    int is_exchange = call->nr == SYS_renameat2 && call->args[4] & RENAME_EXCHANGE;
    if (write(file, is_exchange ? "x" : ".", 1) != 1) abort();
    if (lseek(file, 0, SEEK_CUR) == fatal) kill(getpid(), SIGKILL);
    close(file);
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
    listener =
        syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER, &program);
    pthread_t thread;
    if (listener < 0 || pthread_create(&thread, NULL, supervise, NULL)) {
        perror("cannot supervise system calls");
        abort();
    }
}
