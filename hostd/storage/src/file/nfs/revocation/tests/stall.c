// Preloaded into NFS-Ganesha. If the file `$STALL` exists, the next write renames it to `$STALLED`
// and waits until that is removed, like a thread that is descheduled after checking its lock.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static void (*write_file)(long, long, long, long, long);

void *dlopen(const char *path, int flags) {
    void *(*next)(const char *, int) = dlsym(RTLD_NEXT, "dlopen");
    void *library = next(path, flags & ~RTLD_DEEPBIND);
    if (library && path && strstr(path, "libfsalvfs"))
        write_file = dlsym(library, "vfs_write2");
    return library;
}

void vfs_write2(long file, long bypass, long callback, long request, long caller) {
    if (rename(getenv("STALL"), getenv("STALLED")) == 0)
        while (access(getenv("STALLED"), F_OK) == 0)
            usleep(10000);
    write_file(file, bypass, callback, request, caller);
}
