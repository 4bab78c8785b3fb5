/* The kernels are built without a C library. This file defines the symbols that compilers and loaders still require. */
#include "kernels.h"

EXPORT const char source_mark[] = SOURCE_MARK; /* See build.py. */

void *memset(void *to, int byte, size_t size) {
    for (size_t i = 0; i < size; i++) ((char *)to)[i] = (char)byte;
    return to;
}

void *memcpy(void *to, const void *from, size_t size) {
    for (size_t i = 0; i < size; i++) ((char *)to)[i] = ((const char *)from)[i];
    return to;
}

#ifdef _WIN32
int _DllMainCRTStartup(void *module, unsigned reason, void *reserved) {
    (void)module, (void)reason, (void)reserved;
    return 1;
}
#endif
