/* The kernels with which a sparse attention layer selects tokens. operators.py validates their tensors. */
#pragma once
#include "kernels.h"

/* ---- Scores: indexer.c, or scalar_indexer.c ---- */

enum { MASKED_HALF = 0xfc00 }; /* This is -INFINITY as a float16. */

/* Return the scratch size per thread for keys of `width` values. */
EXPORT int64_t scoring_scratch(int64_t width);
/* Compute ggml's LIGHTNING_INDEXER. A token's score for a key is sum(weights[head] * relu(queries[head] @ key)) plus
 * the mask. */
KERNEL(indexer_scores);
/* Multiply two computed tensors in float32. The rows of the first have the role of keys. */
KERNEL(multiply_floats);

/* Return the row of the keys that belongs to a cell. `rows` is null, or is the list that pooled_keys.py adds to an
 * indexer as `src[4]`. A number that is out of range selects the last row. */
INLINE int64_t key_row(const Tensor *keys, const Tensor *rows, int64_t cell) {
    return rows ? smaller(((const uint32_t *)rows->data)[cell], keys->ne[2] - 1) : cell;
}

/* Return value `d` of a key in F32, F16 or Q8_0. The conversion never rounds. */
INLINE float key_value(int type, const char *key, int64_t d) {
    if (type == F32) return ((const float *)key)[d];
    if (type == F16) return half_at(key + 2 * d);
    const int8_t *block = (const int8_t *)key + d / Q8_VALUES * Q8_BYTES;
    return half_at(block) * block[2 + d % Q8_VALUES];
}

/* Add the mask to a score. NaN becomes -INFINITY, because the sign of a NaN, and so its rank, depends on the CPU. */
INLINE float masked_score(float score, float mask) { return score + mask > -INFINITY ? score + mask : -INFINITY; }

/* ---- Ranking: ranking.c ---- */

/* Return the scratch size per thread with which `argsort` and `top_k` rank rows of `length` values. They use at most
 * one thread per row. */
EXPORT int64_t ranking_scratch(int64_t length);
KERNEL(max_pool);
