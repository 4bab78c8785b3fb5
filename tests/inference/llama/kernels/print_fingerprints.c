/* Writes each suite's fingerprints of 1 to 70 rows, on 1 to 4 threads in turn, as 64-bit numbers. */
#include "../../../../meshd/inference/llama_engine/kernels/c/fingerprint.h"

static _Alignas(64) char memory[FINGERPRINT_BYTES];
static uint64_t found[SUITES][FINGERPRINT_ROWS];

static void find(void) {
    for (int suite = 0; suite < SUITES; suite++)
        for (int rows = 1; rows <= FINGERPRINT_ROWS; rows++)
            found[suite][rows - 1] = fingerprint(suite, rows, 1 + rows % 4, memory);
}

#if __STDC_HOSTED__
#include <stdio.h>
int main(void) {
    find();
    return fwrite(found, sizeof found, 1, stdout) != 1;
}
#else /* Linux on ARM, without a C library */
static void system_call(long number, long first, long second, long third) {
    register long x8 __asm__("x8") = number, x0 __asm__("x0") = first, x1 __asm__("x1") = second, x2 __asm__("x2") = third;
    __asm__ volatile("svc 0" : "+r"(x0) : "r"(x8), "r"(x1), "r"(x2) : "memory");
}

void _start(void) {
    enum { WRITE = 64, EXIT = 93 };
    find();
    system_call(WRITE, 1, (long)found, sizeof found);
    system_call(EXIT, 0, 0, 0);
}
#endif
