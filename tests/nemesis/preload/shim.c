/* Injects clock and disk faults into one process, by overriding libc functions (LD_PRELOAD).
 *
 * A node whose configuration is .../n3/node.toml maps the control file .../n3/faults:
 *
 *     i64 offset of the wall clock, in nanoseconds
 *     i64 errno of every fsync and fdatasync, or 0
 *     i64 free bytes to report, or -1 for the real value. With 0, every write fails too
 *     i64 extra milliseconds for each fsync and fdatasync
 *     i64 nanoseconds for which the machine was suspended, which its clocks have missed
 *     i64 errno of every write to a table of the store (*.sst), or 0
 *     i64 errno of every read of a table, or 0
 *
 * NEMESIS_READ_MS in the environment delays every read of a store's files.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/statvfs.h>
#include <sys/types.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

struct faults {
    int64_t clock_ns, sync_errno, free_bytes, sync_ms, frozen_ns, table_write_errno,
        table_read_errno;
};
static struct faults none = {0, 0, -1, 0, 0, 0, 0};
static volatile struct faults *faults = &none;
static int read_ms;

#define REAL(name) \
    static __typeof__(name) *real; \
    if (!real) real = (__typeof__(name) *)dlsym(RTLD_NEXT, #name)

__attribute__((constructor)) static void begin(void) {
    char line[8192], path[4096];
    int file = open("/proc/self/cmdline", O_RDONLY);
    if (file < 0) return;
    ssize_t size = read(file, line, sizeof line - 1);
    close(file);
    if (size < 2) return;
    line[size] = 0;
    char *last = line + size - 2;
    while (last > line && last[-1]) last--;
    char *slash = strrchr(last, '/');
    if (!slash || strcmp(slash, "/node.toml")) return;
    snprintf(path, sizeof path, "%.*s/faults", (int)(slash - last), last);
    file = open(path, O_RDWR);
    if (file < 0) return;
    void *found = mmap(0, sizeof none, PROT_READ, MAP_SHARED, file, 0);
    close(file);
    if (found != MAP_FAILED) faults = found;
    if (getenv("NEMESIS_READ_MS")) read_ms = atoi(getenv("NEMESIS_READ_MS"));
}

int clock_gettime(clockid_t clock, struct timespec *at) {
    REAL(clock_gettime);
    int result = real(clock, at);
    int64_t off = 0;
    if (clock == CLOCK_REALTIME) off = faults->clock_ns;
    if (clock == CLOCK_MONOTONIC || clock == CLOCK_BOOTTIME) off = -faults->frozen_ns;
    if (off) {
        int64_t ns = at->tv_sec * 1000000000LL + at->tv_nsec + off;
        at->tv_sec = ns / 1000000000LL;
        at->tv_nsec = ns % 1000000000LL;
    }
    return result;
}

static int fails(void) {
    if (faults->sync_ms) usleep(faults->sync_ms * 1000);
    if (faults->sync_errno) errno = (int)faults->sync_errno;
    return faults->sync_errno != 0;
}

int fsync(int file) { REAL(fsync); return fails() ? -1 : real(file); }
int fdatasync(int file) { REAL(fdatasync); return fails() ? -1 : real(file); }

int statvfs(const char *path, struct statvfs *found) {
    REAL(statvfs);
    int result = real(path, found);
    if (!result && faults->free_bytes >= 0)
        found->f_bavail = found->f_bfree = faults->free_bytes / found->f_frsize;
    return result;
}

/* Only the store's files: a node's log and its sockets are written by the same function. */
static int in_store(int file, int tables) {
    char name[64], path[4096];
    snprintf(name, sizeof name, "/proc/self/fd/%d", file);
    ssize_t size = readlink(name, path, sizeof path - 1);
    if (size < 0) return 0;
    path[size] = 0;
    if (!strstr(path, "/data/")) return 0;
    return !tables || (size > 4 && !strcmp(path + size - 4, ".sst"));
}

static int unwritable(int file) {
    if (!faults->free_bytes && in_store(file, 0)) errno = ENOSPC;
    else if (faults->table_write_errno && in_store(file, 1)) errno = (int)faults->table_write_errno;
    else return 0;
    return 1;
}

static int unreadable(int file) {
    if (read_ms && in_store(file, 0)) usleep(read_ms * 1000);
    if (!faults->table_read_errno || !in_store(file, 1)) return 0;
    errno = (int)faults->table_read_errno;
    return 1;
}

ssize_t write(int file, const void *bytes, size_t size) {
    REAL(write);
    return unwritable(file) ? -1 : real(file, bytes, size);
}

ssize_t pwrite(int file, const void *bytes, size_t size, off_t at) {
    REAL(pwrite);
    return unwritable(file) ? -1 : real(file, bytes, size, at);
}

ssize_t pwrite64(int file, const void *bytes, size_t size, off64_t at) {
    REAL(pwrite64);
    return unwritable(file) ? -1 : real(file, bytes, size, at);
}

ssize_t pread(int file, void *bytes, size_t size, off_t at) {
    REAL(pread);
    return unreadable(file) ? -1 : real(file, bytes, size, at);
}

ssize_t pread64(int file, void *bytes, size_t size, off64_t at) {
    REAL(pread64);
    return unreadable(file) ? -1 : real(file, bytes, size, at);
}
