/* Simulates a stalled disk. When preloaded, it blocks every write and fsync while the file
 * "stalled" exists in the process's working directory. The file "slow" delays each fsync, and each
 * O_DSYNC write, with which LMDB ends a commit.
 *
 * If DISK_TOTALS names a file of three 64-bit integers, the process adds its fsyncs, its writes and
 * the bytes of the pages that they touch.
 *
 *     cc -shared -fPIC -O1 -o stalling_disk.so stalling_disk.c -ldl
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/types.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#define PAGE_BYTES 4096

enum total { FSYNCS, WRITES, BYTES, TOTALS };
static int64_t *totals;

__attribute__((constructor)) static void map_totals(void) {
    const char *path = getenv("DISK_TOTALS");
    if (!path) return;
    int fd = open(path, O_RDWR);
    totals = mmap(0, TOTALS * sizeof *totals, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (totals == MAP_FAILED) {
        perror(path);
        exit(1);
    }
    close(fd);
}

static void add(enum total which, int64_t amount) {
    if (totals) __atomic_fetch_add(totals + which, amount, __ATOMIC_RELAXED);
}

/* The file "slow" contains the delay per fsync, in milliseconds. */
static void sync_slowly(void) {
    add(FSYNCS, 1);
    FILE *slow = fopen("slow", "r");
    long ms = 0;
    if (!slow) return;
    if (fscanf(slow, "%ld", &ms) == 1) {
        struct timespec so_long = {ms / 1000, ms % 1000 * 1000 * 1000};
        nanosleep(&so_long, 0);
    }
    fclose(slow);
}

static void wait_for_the_disk(void) {
    struct timespec while_waiting = {0, 5 * 1000 * 1000};
    while (access("stalled", F_OK) == 0)
        nanosleep(&while_waiting, 0);
}

int fdatasync(int fd) {
    static int (*real)(int);
    if (!real) real = dlsym(RTLD_NEXT, "fdatasync");
    wait_for_the_disk();
    sync_slowly();
    return real(fd);
}

int fsync(int fd) {
    static int (*real)(int);
    if (!real) real = dlsym(RTLD_NEXT, "fsync");
    wait_for_the_disk();
    sync_slowly();
    return real(fd);
}

static ssize_t finish_write(int fd, off64_t offset, ssize_t written) {
    if (written > 0 && offset >= 0) {
        add(WRITES, 1);
        add(BYTES, ((offset + written - 1) / PAGE_BYTES - offset / PAGE_BYTES + 1) * PAGE_BYTES);
        if (fcntl(fd, F_GETFL) & O_DSYNC) sync_slowly();
    }
    return written;
}

/* LMDB writes adjacent pages this way. A socket has no offset, and is not counted. */
ssize_t writev(int fd, const struct iovec *parts, int count) {
    static ssize_t (*real)(int, const struct iovec *, int);
    if (!real) real = dlsym(RTLD_NEXT, "writev");
    off64_t offset = lseek64(fd, 0, SEEK_CUR);
    return finish_write(fd, offset, real(fd, parts, count));
}

#define POSITIONED(name, offset_type, buffer_type, size_type)                          \
    ssize_t name(int fd, buffer_type buffer, size_type size, offset_type offset) {     \
        static ssize_t (*real)(int, buffer_type, size_type, offset_type);              \
        if (!real) real = dlsym(RTLD_NEXT, #name);                                     \
        wait_for_the_disk();                                                           \
        return finish_write(fd, offset, real(fd, buffer, size, offset));               \
    }

POSITIONED(pwrite, off_t, const void *, size_t)
POSITIONED(pwrite64, off64_t, const void *, size_t)
POSITIONED(pwritev, off_t, const struct iovec *, int)
POSITIONED(pwritev64, off64_t, const struct iovec *, int)
