/* Kernels that write keys and values to a Q8_0 KV cache. llama.cpp's own rounding differs between x86 and ARM. */
#include "kernels.h"

INLINE void butterflies(float *restrict a, float *restrict b, int n) {
    UNROLL for (int i = 0; i < n; i++) {
        float sum = a[i] + b[i];
        b[i] = a[i] - b[i];
        a[i] = sum;
    }
}

/* Multiply each row by the orthonormal Hadamard matrix, whose width is a power of two and at least 8. This spreads an
 * outlier over the whole row, so that the other values in its quantisation block keep their precision. */
KERNEL(hadamard) {
    const Tensor *node = call->node;
    int64_t width = node->ne[0];
    float scale = 1 / __builtin_sqrtf((float)width);
    FOR_SHARE(row, node->ne[1]) {
        const float *x = row_at(node->src[1], row, 0, 0);
        float *y = row_at(node, row, 0, 0);
        for (int64_t at = 0; at < width; at += 8) {
            float eight[8];
            UNROLL for (int i = 0; i < 8; i++) eight[i] = x[at + i] * scale;
            UNROLL for (int i = 0; i < 8; i += 2) butterflies(eight + i, eight + i + 1, 1);
            UNROLL for (int i = 0; i < 8; i += 4) butterflies(eight + i, eight + i + 2, 2);
            butterflies(eight, eight + 4, 4);
            UNROLL for (int i = 0; i < 8; i++) y[at + i] = eight[i];
        }
        for (int64_t step = 8; step < width; step *= 2)
            for (int64_t at = 0; at < width; at += 8)
                if (!(at & step)) butterflies(y + at, y + at + step, 8);
    }
}

/* Round a non-negative number to the nearest float16, with ties to even. NaN becomes infinity. */
INLINE uint16_t to_half(float x) {
    if (!(x < 65520)) return 0x7c00;
    /* Adding 0.5 rounds x to the precision of a subnormal float16. */
    if (x < 0x1p-14f) return (uint16_t)bits_of(x + 0.5f);
    uint32_t bits = bits_of(x) - (112u << 23);
    return (uint16_t)((bits + 0xfff + (bits >> 13 & 1)) >> 13);
}

/* Quantise rows[head, row] and store it in node[head, cells[row]]. Out-of-range cells are skipped. */
KERNEL(store_rows) {
    const Tensor *node = call->node, *rows = node->src[0], *cells = node->src[1];
    FOR_SHARE(i, rows->ne[1] * rows->ne[2]) {
        int64_t head = i / rows->ne[1], row = i % rows->ne[1];
        int64_t cell = cells->nb[0] == 8 ? ((const int64_t *)cells->data)[row] : ((const int32_t *)cells->data)[row];
        if (cell < 0 || cell >= node->ne[1]) continue;
        const float *x = row_at(rows, row, head, 0);
        int8_t *block = row_at(node, cell, head, 0);
        for (int64_t d = 0; d < node->ne[0]; d += Q8_VALUES, block += Q8_BYTES)
            *(uint16_t *)block = to_half(round_to_bytes(x + d, Q8_VALUES, block + 2));
    }
}
