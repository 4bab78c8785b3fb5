/* Sums and activations that the operators on float32 rows share. */
#pragma once
#include "kernels.h"

/* A long sum uses 16 interleaved accumulators, which are then added pairwise. */
typedef float Sums __attribute__((vector_size(64), aligned(4), may_alias));

INLINE float total(const Sums *sums) {
    typedef float Eight __attribute__((vector_size(32)));
    typedef float Four __attribute__((vector_size(16)));
    Eight eight = __builtin_shufflevector(*sums, *sums, 0, 1, 2, 3, 4, 5, 6, 7)
                + __builtin_shufflevector(*sums, *sums, 8, 9, 10, 11, 12, 13, 14, 15);
    Four four = __builtin_shufflevector(eight, eight, 0, 1, 2, 3) + __builtin_shufflevector(eight, eight, 4, 5, 6, 7);
    return (four[0] + four[2]) + (four[1] + four[3]);
}

INLINE float dot(const float *a, const float *b, int64_t n) {
    Sums sums = {0};
    float rest = 0;
    for (int64_t i = 0; i + 16 <= n; i += 16) sums += *(const Sums *)(a + i) * *(const Sums *)(b + i);
    NO_UNROLL for (int64_t i = n - n % 16; i < n; i++) rest += a[i] * b[i];
    return total(&sums) + rest;
}

INLINE float sigmoid_of(float x) { return 1 / (1 + exponential(-x)); }

/* log(1 + e^x) = max(x, 0) + 2 artanh(z), whose series needs seven terms. */
INLINE float softplus_of(float x) {
    float small = exponential(-__builtin_fabsf(x)), z = small / (2 + small), series = 0;
    UNROLL for (int term = 13; term > 0; term -= 2) series = fused(series, z * z, 2 / (float)term);
    return fused(series, z, x > 0 ? x : 0);
}
