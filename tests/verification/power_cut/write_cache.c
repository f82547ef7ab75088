/* Gives a User-Mode Linux kernel's disks a volatile write cache, and cuts the power at a chosen flush. See machine.py.
 *
 * This library is preloaded into the kernel's process. The hooks run on small kernel stacks, so they use raw system
 * calls and a static buffer. */
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { MAX_DISKS = 8, BLOCK_BYTES = 4096 };

static struct { struct stat image; int undo_log; } disks[MAX_DISKS];
static int disk_count;
static int countdown; /* this file's size is the number of flushes until the cut, or 0 if none is scheduled */

static int create(const char *path) {
    int fd = open(path, O_WRONLY | O_CREAT | O_TRUNC | O_APPEND | O_CLOEXEC, 0600);
    if (fd < 0) err(1, "cannot create %s", path);
    return fd;
}

__attribute__((constructor)) static void find_disks(void) {
    char path[32];
    for (; disk_count < MAX_DISKS; disk_count++) {
        snprintf(path, sizeof path, "disk%d.img", disk_count);
        if (stat(path, &disks[disk_count].image) != 0) break;
        snprintf(path, sizeof path, "disk%d.undo", disk_count);
        disks[disk_count].undo_log = create(path);
    }
    countdown = create("countdown");
}

/* Return -1 if the file is not a disk image. */
static int find_undo_log(int fd) {
    struct stat file;
    if (syscall(SYS_fstat, fd, &file) != 0) return -1;
    for (int i = 0; i < disk_count; i++) {
        if (disks[i].image.st_ino == file.st_ino && disks[i].image.st_dev == file.st_dev) return disks[i].undo_log;
    }
    return -1;
}

/* A write: first save the old contents of each block. */
ssize_t pwrite64(int fd, const void *data, size_t size, off64_t offset) {
    static struct { int64_t offset; char contents[BLOCK_BYTES]; } block;
    int undo_log = find_undo_log(fd);
    if (undo_log >= 0) {
        off64_t end = offset + size;
        for (block.offset = offset - offset % BLOCK_BYTES; block.offset < end; block.offset += BLOCK_BYTES) {
            if (syscall(SYS_pread64, fd, block.contents, BLOCK_BYTES, block.offset) != BLOCK_BYTES) return -1;
            if (syscall(SYS_write, undo_log, &block, sizeof block) != sizeof block) return -1;
        }
    }
    return syscall(SYS_pwrite64, fd, data, size, offset);
}

/* A flush: the disk's writes become permanent, unless the power fails first. */
int fdatasync(int fd) {
    int undo_log = find_undo_log(fd);
    if (undo_log < 0) return 0;
    long remaining = syscall(SYS_lseek, countdown, 0L, SEEK_END);
    if (remaining == 1) syscall(SYS_kill, 0, SIGKILL);
    if (remaining > 1) syscall(SYS_ftruncate, countdown, remaining - 1);
    return syscall(SYS_ftruncate, undo_log, 0L);
}

int fsync(int fd) { return fdatasync(fd); }
