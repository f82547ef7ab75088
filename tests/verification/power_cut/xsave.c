/* Lets User-Mode Linux 6.1 run on a CPU with AMX. Preloaded into the kernel's process, like write_cache.c.
 *
 * The kernel restores a guest process's registers from a buffer that is smaller than such a CPU's XSAVE area. The host
 * rejects partial writes, and the guest panics. This hook pads the buffer to the host's size. */
#define _GNU_SOURCE
#include <elf.h>
#include <errno.h>
#include <linux/ptrace.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

long ptrace(int request, int pid, void *address, void *data) {
    static char area[1 << 16];
    static struct iovec padded = {area, 0};
    if (request >= PTRACE_PEEKTEXT && request <= PTRACE_PEEKUSR) { /* unlike the system call, libc returns the word */
        long word;
        if (syscall(SYS_ptrace, request, pid, address, &word) < 0) return -1;
        errno = 0;
        return word;
    }
    if (request == PTRACE_SETREGSET && (long)address == NT_X86_XSTATE) {
        struct iovec *partial = data;
        if (padded.iov_len == 0) { /* the first read yields the size and the padding */
            padded.iov_len = sizeof area;
            if (syscall(SYS_ptrace, PTRACE_GETREGSET, pid, address, &padded) < 0) return -1;
        }
        memcpy(area, partial->iov_base, partial->iov_len);
        data = &padded;
    }
    return syscall(SYS_ptrace, request, pid, address, data);
}
