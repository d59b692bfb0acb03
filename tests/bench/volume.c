/*
 * volume IMAGE DIRECTORY MICROSECONDS IOPS BYTES_PER_SECOND
 *
 * A network volume for a loop device. DIRECTORY/device has the bytes of IMAGE.
 * Each read and write takes the latency, and waits for the two limits. A flush
 * is free: such volumes acknowledge only durable writes. The size of
 * DIRECTORY/writes is the number of writes.
 */
#define FUSE_USE_VERSION 31
#include <errno.h>
#include <fcntl.h>
#include <fuse3/fuse.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <time.h>
#include <unistd.h>

#define SECOND 1000000000LL
/* An idle volume saves up so much of its limits. */
#define BURST (SECOND / 20)

static int image;
static long long latency, iops, throughput;
static _Atomic long writes;

static void await_turn(long long bytes) {
    static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
    static long long booked;
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    const long long now = time.tv_sec * SECOND + time.tv_nsec;
    pthread_mutex_lock(&mutex);
    booked = MAX(booked, now - BURST) + MAX(SECOND / iops, bytes * SECOND / throughput);
    const long long due = MAX(booked, now) + latency;
    pthread_mutex_unlock(&mutex);
    time = (struct timespec){due / SECOND, due % SECOND};
    clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &time, NULL);
}

static void *configure(struct fuse_conn_info *connection, struct fuse_config *config) {
    config->direct_io = 1;
    return NULL;
}

static int describe(const char *path, struct stat *found, struct fuse_file_info *file) {
    if (strcmp(path, "/device") == 0) return fstat(image, found) ? -errno : 0;
    *found = (struct stat){.st_mode = path[1] ? S_IFREG : S_IFDIR | 0700, .st_size = writes};
    return 0;
}

static int load(const char *path, char *bytes, size_t count, off_t at, struct fuse_file_info *file) {
    await_turn(count);
    return pread(image, bytes, count, at);
}

static int store(const char *path, const char *bytes, size_t count, off_t at,
                 struct fuse_file_info *file) {
    writes++;
    await_turn(count);
    return pwrite(image, bytes, count, at);
}

int main(int count, char **arguments) {
    if (count != 6 || (image = open(arguments[1], O_RDWR)) < 0) return 2;
    latency = 1000 * atoll(arguments[3]);
    iops = atoll(arguments[4]);
    throughput = atoll(arguments[5]);
    const struct fuse_operations calls = {
        .init = configure, .getattr = describe, .read = load, .write = store};
    char *options[] = {arguments[0], "-oattr_timeout=0", arguments[2]};
    return fuse_main(3, options, &calls, NULL);
}
